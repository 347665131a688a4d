//! Both layouts on real files and loop devices.

mod grow;
mod open;
mod rig;
mod tamper;
