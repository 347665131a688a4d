//! The `--limit` of the verbs that start a job on a backup repository.

use crate::size;

/// Parses the bandwidth limit of a job on a backup repository, in bytes per second.
pub(crate) fn parse(text: &str) -> Result<u64, String> {
    const MIN: u64 = proto_cluster::cluster::MIN_JOB_LIMIT;
    let rate = size::parse_rate(text).map_err(|bad| bad.to_string())?;
    if rate < MIN {
        Err(format!(
            "the limit must be at least {} a second",
            size::show(MIN)
        ))
    } else {
        Ok(rate)
    }
}
