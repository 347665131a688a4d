//! `--manual`: asks the operator to inject and remove each fault.

use tokio::sync::mpsc;

use crate::drill::plan::Victim;
use crate::drill::say;
use crate::drill::scenario::{Fault, LARGE_PACKET_BYTES};
use crate::drill::wait::Waiter;
use crate::failure::{Failure, Outcome};

/// The person at standard input.
#[derive(Default)]
pub struct Operator {
    /// One message per line. Reading starts at the first prompt, after the drill's own
    /// confirmation.
    lines: Option<mpsc::Receiver<()>>,
}

impl Operator {
    pub(super) async fn inject(
        &mut self,
        victims: &[Victim],
        fault: Fault,
        waiter: &Waiter,
    ) -> Outcome {
        for victim in victims.iter() {
            say(format!(">>> {}", instructions(victim, fault).inject));
        }
        if waiter.unbounded(self.confirmed()).await? {
            Ok(())
        } else {
            Err(
                Failure::new("standard input ended before the fault was confirmed")
                    .next("run --manual on a terminal, or send a line after each prompt"),
            )
        }
    }

    /// Without an answer the drill goes on: it waits for the victims to return in any case.
    pub(super) async fn mend(&mut self, victims: &[Victim], fault: Fault, waiter: &Waiter) {
        for victim in victims.iter() {
            say(format!(">>> {}", instructions(victim, fault).restore));
        }
        let _ = waiter.unbounded(self.confirmed()).await;
    }

    async fn confirmed(&mut self) -> bool {
        say("    Press Enter when that is done.");
        let lines = self.lines.get_or_insert_with(|| {
            let (sender, receiver) = mpsc::channel(1);
            std::thread::spawn(move || {
                std::io::stdin()
                    .lines()
                    .map_while(Result::ok)
                    .try_for_each(|_| sender.blocking_send(()))
            });
            receiver
        });
        lines.recv().await.is_some()
    }
}

/// What the operator must do.
struct Instructions {
    inject: String,
    restore: String,
}

fn instructions(victim: &Victim, fault: Fault) -> Instructions {
    let name = &victim.daemon.name;
    let host = format!("{name} (host {})", victim.daemon.host);
    let filter = |packets: String| Instructions {
        inject: format!("In a firewall or a switch, drop {packets}."),
        restore: format!("Stop dropping {packets}."),
    };
    match (fault, victim.whole_host) {
        (Fault::Deaf, _) => filter(format!("the packets to {host}")),
        (Fault::Mute, _) => filter(format!("the packets from {host}")),
        (Fault::CutLink, _) => {
            let peer = victim
                .peer
                .as_ref()
                .map_or("the gateway", |peer| &peer.host);
            filter(format!("the packets between {host} and {peer}"))
        }
        (Fault::DropLarge, _) => filter(format!(
            "the packets above {LARGE_PACKET_BYTES} bytes to and from {host}"
        )),
        (Fault::Kill, true) => Instructions {
            inject: format!("Pull the power plug of {host}."),
            restore: format!("Power on {host}."),
        },
        (Fault::Freeze, true) => Instructions {
            inject: format!(
                "Pause {host}: suspend its virtual machine, or send its process SIGSTOP."
            ),
            restore: format!("Resume {host}."),
        },
        (Fault::Cut, _) => Instructions {
            inject: format!("Unplug the network of {host}."),
            restore: format!("Reconnect the network of {host}."),
        },
        (Fault::Kill, false) => Instructions {
            inject: format!(
                "Stop the process of {name} and keep it down. Leave its host on: the drill runs there."
            ),
            restore: format!("Start {name} again."),
        },
        (Fault::Freeze, false) => Instructions {
            inject: format!("Send SIGSTOP to {name}."),
            restore: format!("Send SIGCONT to {name}."),
        },
    }
}
