//! Both layouts on real files and loop devices.

mod area;
mod grow;
mod grow_attached;
mod layout7;
mod open;
mod rig;
mod tamper;
