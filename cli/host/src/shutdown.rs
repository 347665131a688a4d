//! Arms the script that lets a host shut down while volumes are connected. The script describes how
//! it works.

use crate::failure::{Failure, Outcome};
use crate::root::Root;
use crate::tool::Tool;

const SCRIPT: &str = include_str!("../../../deploy/systemd/shutdown-guard");
const DIR: &str = "/run/md99-shutdown";
/// Exists if systemd is the host's init.
const SYSTEMD_DIR: &str = "/run/systemd/system";

/// Arms the guard until the next boot, if the host runs systemd. Repeating it changes nothing.
pub async fn arm(root: Root) -> Outcome {
    let Some(shell) = Tool::find_in(root, "sh") else {
        return Ok(());
    };
    if !root.path(SYSTEMD_DIR).is_dir() {
        return Ok(());
    }
    let script = format!("{DIR}/guard");
    let path = root.path(&script);
    if !proto_base::file::read_text(&path).is_ok_and(|text| text == SCRIPT) {
        // At boot, several volumes log in at once.
        let temporary = path.with_extension(uuid::Uuid::new_v4().simple().to_string());
        std::fs::create_dir_all(root.path(DIR))
            .and_then(|()| {
                proto_base::file::replace_via(&temporary, &path, SCRIPT.as_bytes(), 0o644)
            })
            .map_err(|error| Failure::path(&path, "cannot write", error))?;
    }
    shell.run(&[&script, "arm"], &[]).await.map(drop)
}
