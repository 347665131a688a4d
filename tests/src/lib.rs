//! Test code that spans crates: chaos tests, fuzz targets and benchmarks. Cluster tests are in `tests/tests`.

pub mod bench;
pub mod chaos;
pub mod hostile;
pub mod skip;
