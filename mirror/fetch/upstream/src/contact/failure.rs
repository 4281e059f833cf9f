//! Why a connection has failed, and what an operator can do about it. Pure.

use std::error::Error;
use std::io;

use rustls::CertificateError;

use crate::connect::NameNotResolved;

const SET_PROXY: &str = "Check that it is up. If the runtime uses a proxy, give Darner the same: HTTPS_PROXY, or the chart's proxy.https";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConnectCause {
    UnknownName,
    /// Packets are dropped, or there is no route.
    Silence,
    Refused,
    UnknownAuthority,
    /// It was valid, and from a trusted CA.
    ExpiredCertificate,
    InvalidCertificate,
    NoTls,
    /// The host has ended the connection during the handshake, or just after it.
    Handshake,
    /// The proxy cannot be reached, or opens no tunnel.
    Proxy,
}

impl ConnectCause {
    pub(crate) fn of(error: &(dyn Error + 'static), uses_proxy: bool) -> Self {
        let has_kind = |kinds: &[io::ErrorKind]| {
            let mut errors = causes(error).filter_map(|cause| cause.downcast_ref::<io::Error>());
            errors.any(|error| kinds.contains(&error.kind()))
        };
        match causes(error).find_map(|cause| cause.downcast_ref()) {
            Some(rustls::Error::InvalidCertificate(
                CertificateError::UnknownIssuer
                | CertificateError::BadSignature
                // Such as a certificate that is its own authority.
                | CertificateError::Other(_),
            )) => Self::UnknownAuthority,
            Some(rustls::Error::InvalidCertificate(
                CertificateError::Expired | CertificateError::ExpiredContext { .. },
            )) => Self::ExpiredCertificate,
            Some(rustls::Error::InvalidCertificate(_)) => Self::InvalidCertificate,
            Some(rustls::Error::InvalidMessage(_)) => Self::NoTls,
            Some(_) => Self::Handshake,
            None if uses_proxy => Self::Proxy,
            None if causes(error).any(|cause| cause.is::<NameNotResolved>()) => Self::UnknownName,
            None if has_kind(&[io::ErrorKind::ConnectionRefused]) => Self::Refused,
            None if has_kind(&[io::ErrorKind::ConnectionReset, io::ErrorKind::UnexpectedEof]) => {
                Self::Handshake
            }
            None => Self::Silence,
        }
    }

    /// Whether other CA certificates may help.
    pub(crate) fn is_about_trust(self) -> bool {
        matches!(
            self,
            Self::UnknownAuthority | Self::InvalidCertificate | Self::ExpiredCertificate
        )
    }

    /// The cause and its remedy. A host that `was_reached` before needs no other settings.
    pub(super) fn explain(self, hosts: &str, was_reached: bool) -> String {
        let on_the_way = if was_reached {
            "It has answered before, so check that it is up, and the network to it"
        } else {
            SET_PROXY
        };
        let (cause, remedy) = match self {
            Self::UnknownName => ("DNS does not resolve the name", on_the_way),
            Self::Silence => ("the connection times out or has no route", on_the_way),
            Self::Refused => ("the connection is refused", on_the_way),
            Self::UnknownAuthority => (
                "the certificate is from an unknown authority",
                "Add that to the node's trust store or containerd's certs.d, or set ca_file in the registry's [[upstream]]",
            ),
            Self::ExpiredCertificate | Self::InvalidCertificate => (
                "the certificate has expired or is for another name",
                "Replace it, or check this node's clock",
            ),
            Self::NoTls => (
                "the port does not speak TLS",
                "For plain HTTP, give the registry an [[upstream]] with an http:// url",
            ),
            Self::Handshake if was_reached => ("the host ends each connection", on_the_way),
            Self::Handshake => (
                "the host or a firewall ends the TLS handshake",
                "Set client_cert_file if it demands a certificate, or HTTPS_PROXY if the runtime uses a proxy",
            ),
            Self::Proxy => (
                "the proxy is down or refuses the tunnel",
                "Check the address and login in HTTPS_PROXY (the chart's proxy.https), or add the host to NO_PROXY",
            ),
        };
        format!("Darner cannot connect to {hosts}: {cause}. {remedy}")
    }
}

/// Whether TLS itself has failed, as opposed to the connection below it.
pub(crate) fn is_of_tls(error: &(dyn Error + 'static)) -> bool {
    causes(error).any(|cause| cause.is::<rustls::Error>())
}

/// The error and its sources, including the errors that an I/O error wraps.
fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| {
        match error.downcast_ref().and_then(io::Error::get_ref) {
            Some(wrapped) => Some(wrapped as &(dyn Error + 'static)),
            None => error.source(),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proxy_is_blamed_for_all_but_the_hosts_tls() {
        use ConnectCause::*;
        let tls = |error: rustls::Error| io::Error::other(io::Error::other(error));
        let no_name = io::Error::other(NameNotResolved("no such host".into()));
        for (error, direct, with_proxy) in [
            (no_name, UnknownName, Proxy),
            (io::ErrorKind::TimedOut.into(), Silence, Proxy),
            (io::ErrorKind::ConnectionRefused.into(), Refused, Proxy),
            (io::ErrorKind::ConnectionReset.into(), Handshake, Proxy),
            (
                tls(CertificateError::UnknownIssuer.into()),
                UnknownAuthority,
                UnknownAuthority,
            ),
            (
                tls(CertificateError::Expired.into()),
                ExpiredCertificate,
                ExpiredCertificate,
            ),
        ] {
            assert_eq!(ConnectCause::of(&error, false), direct, "{error}");
            assert_eq!(ConnectCause::of(&error, true), with_proxy, "{error}");
        }
    }
}
