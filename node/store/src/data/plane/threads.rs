//! Starts the threads that run replicas. Each has a runtime and a disk engine of its own.

use std::io;
use std::time::Duration;

use tokio::runtime::{Builder, LocalOptions};
use tokio::sync::{mpsc, oneshot, watch};

use super::{DataPlane, StartError};
use crate::data::shard::{self, Command, Inbox, ShardConfig};
use crate::store::{Engine, EngineKind};

pub(super) enum ThreadWork {
    Data(
        Box<ShardConfig>,
        mpsc::Receiver<Command>,
        watch::Receiver<bool>,
    ),
    Mirror(Inbox),
}

impl DataPlane {
    /// Returns once the thread runs.
    pub(super) async fn spawn(
        &self,
        name: String,
        engine: EngineKind,
        work: ThreadWork,
    ) -> Result<(), StartError> {
        let (started, start) = oneshot::channel();
        let thread = std::thread::Builder::new()
            .name(name)
            .spawn(move || run(engine, work, started))
            .map_err(StartError::Thread)?;
        self.handles.lock().expect("not poisoned").push(thread);
        start
            .await
            .map_err(|_| StartError::Thread(io::ErrorKind::Other.into()))?
    }
}

fn run(engine: EngineKind, work: ThreadWork, started: oneshot::Sender<Result<(), StartError>>) {
    let runtime = Builder::new_current_thread()
        .enable_all()
        .build_local(LocalOptions::default());
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => return drop(started.send(Err(StartError::Thread(error)))),
    };
    runtime.block_on(async {
        let engine = match Engine::start(engine) {
            Ok(engine) => engine,
            Err(error) => return drop(started.send(Err(StartError::Engine(error)))),
        };
        let _ = started.send(Ok(()));
        match work {
            ThreadWork::Data(config, commands, stopped) => {
                shard::run(*config, commands, stopped, engine).await
            }
            ThreadWork::Mirror(inbox) => inbox.run(engine).await,
        }
    });
    // A hung disk must not keep the process from exiting.
    runtime.shutdown_timeout(Duration::from_secs(1));
}
