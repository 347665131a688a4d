//! md99's administrative operations. Programs use them through the `client` crate.

pub mod admin;
