//! The files of the page, which are compiled into the binary.

macro_rules! files {
    ($($media_type:literal: $($name:literal),+;)+) => {
        &[$($((concat!("/", $name), $media_type, include_str!($name))),+),+]
    };
}

/// The path, media type and contents of each file. They hold no data about the cluster, so they
/// need no login.
pub(super) const FILES: &[(&str, &str, &str)] = files! {
    "image/svg+xml": "icon.svg";
    "text/html; charset=utf-8": "index.html";
    "text/css; charset=utf-8": "style.css";
    "text/javascript; charset=utf-8":
        "notifiers.js",
        "support.js",
        "network.js",
        "disks.js",
        "access.js", "activity.js", "api.js", "app.js", "backups.js", "dialog.js", "dom.js", "format.js", "forms.js",
        "jobs.js", "login.js", "nodes.js", "overview.js", "parse.js", "plots.js", "selection.js", "settings.js",
        "shares.js", "snapshots.js", "standbys.js", "tokens.js", "trash.js", "volumes.js", "widgets.js";
};
