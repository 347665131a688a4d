//! Loads kernel modules.

use std::path::Path;

use crate::failure::{Failure, Outcome};
use crate::root::Root;
use crate::tool::Tool;

/// Loads a module with the `modprobe` of `root`, unless the kernel has it already.
pub async fn load(root: Root, name: &str) -> Outcome {
    if Path::new("/sys/module")
        .join(name.replace('-', "_"))
        .exists()
    {
        return Ok(());
    }
    load_with(Tool::find_in(root, "modprobe"), name).await
}

pub(crate) async fn load_with(modprobe: Option<Tool>, name: &str) -> Outcome {
    let loaded = match modprobe {
        Some(modprobe) => modprobe.run(&[name], &[]).await.map(drop),
        None => Err(Failure::new("the host has no modprobe")),
    };
    loaded.map_err(|cause| {
        Failure::new(format!(
            "the kernel module {name} is not loaded, and cannot be loaded: {cause}"
        ))
        .next(format!(
            "install the kernel's module {name} on the host; Ubuntu has it in linux-modules-extra"
        ))
    })
}
