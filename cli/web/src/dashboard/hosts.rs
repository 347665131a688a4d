//! The names that the dashboard answers to.
//!
//! The Host check defeats DNS rebinding, in which a foreign page points its own name at this server
//! and reads the answers.

use std::net::IpAddr;

use axum::http::uri::Authority;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;

use super::Certificate;

/// The accepted values of the Host header. Any port is accepted, because a tunnel may change it.
pub(crate) struct Hosts {
    listen: IpAddr,
    names: Vec<String>,
    certificate: Option<CertificateDer<'static>>,
}

impl Hosts {
    pub fn new(listen: IpAddr, names: Vec<String>, certificate: Option<&Certificate>) -> Self {
        Self {
            listen,
            names,
            certificate: certificate.map(Certificate::leaf),
        }
    }

    pub fn parse_name(text: &str) -> Result<String, &'static str> {
        ServerName::try_from(text)
            .map(|_| text.to_owned())
            .map_err(|_| "give a host name without a scheme or a port")
    }

    pub(super) fn accepts(&self, header: &str) -> bool {
        if header.contains('@') {
            return false;
        }
        let Ok(authority) = header.parse::<Authority>() else {
            return false;
        };
        let host = authority
            .host()
            .trim_start_matches('[')
            .trim_end_matches(']');
        let is_own =
            |ip: IpAddr| ip.is_loopback() || ip == self.listen || self.listen.is_unspecified();
        host.parse().is_ok_and(is_own)
            || self
                .names
                .iter()
                .map(String::as_str)
                .chain(["localhost"])
                .any(|name| name.eq_ignore_ascii_case(host))
            || self.is_certified(host)
    }

    fn is_certified(&self, host: &str) -> bool {
        let certificate = self
            .certificate
            .as_ref()
            .and_then(|der| ParsedCertificate::try_from(der).ok());
        let both = certificate.zip(ServerName::try_from(host).ok());
        both.is_some_and(|(certificate, name)| {
            rustls::client::verify_server_name(&certificate, &name).is_ok()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_servers_own_names_are_accepted() {
        let hosts = Hosts::new(
            "192.0.2.1".parse().unwrap(),
            vec!["san.example".into()],
            None,
        );
        for own in [
            "localhost",
            "LOCALHOST:1",
            "127.0.0.1:8099",
            "[::1]:8099",
            "192.0.2.1:443",
            "San.Example:8099",
        ] {
            assert!(hosts.accepts(own), "{own}");
        }
        for other in [
            "",
            "a.example",
            "localhost.a.example",
            "127.0.0.1.a.example",
            "a.example@localhost",
            "192.0.2.2",
        ] {
            assert!(!hosts.accepts(other), "{other}");
        }
    }
}
