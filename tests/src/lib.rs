//! Test code that spans crates: chaos tests, fuzz targets and benchmarks. Cluster tests are in
//! `tests/tests`.

#[cfg(any(test, feature = "tools"))]
pub mod bench;
#[cfg(any(test, feature = "system"))]
pub mod chaos;
pub mod hostile;
pub mod skip;
