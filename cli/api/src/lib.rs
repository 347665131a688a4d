//! The JSON bodies of the REST API, which its server and the CSI driver share. This crate is not
//! part of md99's public API, but the JSON is. A doc comment on a body or a field becomes its
//! description in the OpenAPI document.
//!
//! | Module | Contents |
//! |---|---|
//! | [`values`] | The names, labels and numbers in requests, each with its limits |
//! | [`problem`], [`paging`] | Errors, and the pages of lists |
//! | [`compatibility`] | The rules for a client whose server is of another release |
//! | the other modules | The requests and replies of one resource each |

pub mod access;
pub mod backups;
pub mod checks;
pub mod cluster;
pub mod compatibility;
pub mod events;
pub mod exports;
pub mod jobs;
pub mod keys;
pub mod nodes;
pub mod notifiers;
pub mod paging;
pub mod pools;
pub mod problem;
pub mod repositories;
pub mod schedules;
pub mod shares;
pub mod snapshots;
pub mod standbys;
pub mod tokens;
pub mod trash;
pub mod values;
pub mod volumes;
