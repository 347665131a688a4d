//! The parts of ONC RPC (RFC 5531), NFS 4.1 (RFC 8881) and NFS 4.2 (RFC 7862 and 8276) that
//! the agent needs. The kernel's server executes every request.

pub mod call;
pub(crate) mod probe;
pub mod rpc;
pub mod xdr;

/// The numbers of operations (§16.2).
pub mod op {
    pub const CREATE: u32 = 6;
    pub const GETATTR: u32 = 9;
    pub const GETFH: u32 = 10;
    pub const LINK: u32 = 11;
    pub const LOOKUP: u32 = 15;
    pub const OPEN: u32 = 18;
    pub const PUTFH: u32 = 22;
    pub const PUTROOTFH: u32 = 24;
    pub const REMOVE: u32 = 28;
    pub const RENAME: u32 = 29;
    pub const RESTOREFH: u32 = 31;
    pub const SAVEFH: u32 = 32;
    pub const EXCHANGE_ID: u32 = 42;
    pub const CREATE_SESSION: u32 = 43;
    pub const SEQUENCE: u32 = 53;
    pub const COPY: u32 = 60;
    pub const SETXATTR: u32 = 73;
    pub const REMOVEXATTR: u32 = 75;
}

/// The numbers of errors (§15.1).
pub mod status {
    pub const OK: u32 = 0;
    pub const IO: u32 = 5;
    pub const NOSPC: u32 = 28;
    pub const ROFS: u32 = 30;
    pub const STALE: u32 = 70;
    pub const SERVERFAULT: u32 = 10_006;
    pub const DELAY: u32 = 10_008;
    pub const GRACE: u32 = 10_013;
    pub const BADSESSION: u32 = 10_052;
}
