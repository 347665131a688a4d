//! Tests of the node through its public interface: the control plane on loopback and in a
//! simulation, and the data plane.

mod control_cluster;
mod control_sim;
mod ports;
mod raft_log;
mod replica_server;
mod replica_tls;
