//! The gateway's part in backups. It alone has the repositories' keys and credentials (B7).
//!
//! | Part | Job |
//! |---|---|
//! | `repositories` | stores keys and credentials, and opens repositories |
//! | `service` | answers questions about a repository |
//! | `decide` | pure decisions: which job to start, which holds are needed, which backups have expired |
//! | `runner` | starts and stops jobs as the metadata changes, and releases holds |
//! | `attempt` | one gateway's attempt at a job: reports and retries |
//! | `work`, `follow` | the jobs |
//! | `volumes` | snapshots and volumes as a transfer's source and destination |
//! | `live` | reads the backup of a live restore (B8) |
//! | `convert` | between the types of the repository and those of the cluster |

mod attempt;
pub(crate) mod convert;
mod decide;
mod follow;
mod live;
mod repositories;
mod runner;
mod service;
mod volumes;
mod work;

pub(super) use self::live::LiveOrigin;
pub use self::repositories::RepositorySettings;
pub(super) use self::repositories::{Repositories, add_repository};
pub(super) use self::runner::start;
pub(super) use self::service::Service;
