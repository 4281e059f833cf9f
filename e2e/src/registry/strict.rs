//! A registry with strict requirements: TLS with a private authority, client certificates, and a
//! path before `/v2/`. It supports HTTP/2. Debian's `docker-registry` runs behind an nginx, which
//! also serves a second host without client certificates.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::Result;

use crate::darner::TestSettings;
use crate::machine;
use crate::network::authority::{Pair, TestAuthority};
use crate::registry::distribution::{DistributionRegistry, RegistryAccess};
use crate::registry::nginx::{Nginx, NginxRequest};
use crate::scene::Scene;

/// The path before `/v2/`.
const PREFIX: &str = "/team/registry";
/// Another name of the registry's address. It cannot be resolved.
pub const HOST: &str = "registry.behind-the-proxy.example";

/// The purpose of the second host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SecondHost {
    /// A mirror with the same content.
    Mirror,
    /// It stores the blobs, and the registry redirects there. Its certificate is from another
    /// authority, which is in the system's trust store.
    Storage,
    /// Like [`Self::Storage`], without TLS.
    PlainStorage,
}

#[derive(Debug)]
pub struct StrictRegistry {
    /// The issuer of the registry's certificate.
    authority: TestAuthority,
    /// The issuer of the storage's certificate.
    system: TestAuthority,
    /// For clients.
    pair: Pair,
    address: SocketAddr,
    other: SocketAddr,
    // In this order: nginx must end before the servers behind it.
    nginx: Nginx,
    _registry: DistributionRegistry,
}

impl StrictRegistry {
    /// Starts a registry with all images. `access` applies in addition to client certificates.
    pub async fn start(scene: &Scene, access: &RegistryAccess, other: SecondHost) -> Result<Self> {
        let registry = DistributionRegistry::with_images(scene, "registry-strict", access).await?;
        let address: SocketAddr = machine::fixed_port()?.parse()?;
        let second_address = SocketAddr::from(([127, 0, 0, 2], address.port()));
        let authority = TestAuthority::new(scene, "strict-authority")?;
        let hosts = ["127.0.0.1", "127.0.0.2", HOST];
        let registry_pair = authority.certify("strict", &hosts)?;
        let system = TestAuthority::new(scene, "strict-system")?;
        let storage = system.certify("strict-storage", &hosts)?;
        let clients = TestAuthority::new(scene, "strict-clients")?;
        let pair = clients.certify("strict-client", &[])?;
        let redirect_blobs = |scheme: &str| {
            format!(
                "location ~ ^{PREFIX}/(v2/.+/blobs/.+)$ {{ return 307 {scheme}://{second_address}/$1; }}\n"
            )
        };
        let (blobs, ssl, second_pair) = match other {
            SecondHost::Mirror => (String::new(), "ssl http2", &registry_pair),
            SecondHost::Storage => (redirect_blobs("https"), "ssl http2", &storage),
            SecondHost::PlainStorage => (redirect_blobs("http"), "", &storage),
        };
        let servers = format!(
            "ssl_certificate {}; ssl_certificate_key {}; ssl_client_certificate {};\n\
             server {{ listen {address} ssl http2; ssl_verify_client on;\n\
             location {PREFIX}/v2/ {{ proxy_pass http://{backend}/v2/; }}\n{blobs}\
             location / {{ return 404; }} }}\n\
             server {{ listen {second_address} {ssl}; ssl_verify_client optional;\n\
             ssl_certificate {}; ssl_certificate_key {};\n\
             location / {{ proxy_pass http://{backend}; }} }}\n",
            registry_pair.certificate.display(),
            registry_pair.key.display(),
            clients.file().display(),
            second_pair.certificate.display(),
            second_pair.key.display(),
            backend = registry.address(),
        );
        Ok(Self {
            nginx: Nginx::start(scene, "strict", &servers, second_address).await?,
            authority,
            system,
            pair,
            address,
            other: second_address,
            _registry: registry,
        })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// For `[[upstream]] url`.
    pub fn url(&self) -> String {
        self.url_of("127.0.0.1")
    }

    /// As [`StrictRegistry::url`], with another name for the host.
    pub fn url_of(&self, host: &str) -> String {
        format!("https://{host}:{}{PREFIX}", self.address.port())
    }

    pub fn other_url(&self) -> String {
        format!("https://{}", self.other)
    }

    /// The file with the authority of the registry's certificate.
    pub fn authority(&self) -> &Path {
        self.authority.file()
    }

    /// The file with the authority of the storage's certificate.
    pub fn system_authority(&self) -> &Path {
        self.system.file()
    }

    /// A client certificate that the registry accepts.
    pub fn pair(&self) -> &Pair {
        &self.pair
    }

    /// Gives the last `[[upstream]]` the authority and a client certificate.
    pub fn with_client_tls(&self, settings: TestSettings) -> TestSettings {
        with_client_certificate(with_ca_file(settings, self.authority()), &self.pair)
    }

    /// The requests to the registry itself.
    pub fn requests(&self) -> Result<Vec<NginxRequest>> {
        self.requests_to(self.address)
    }

    /// The requests to the second host.
    pub fn second_host_requests(&self) -> Result<Vec<NginxRequest>> {
        self.requests_to(self.other)
    }

    fn requests_to(&self, server: SocketAddr) -> Result<Vec<NginxRequest>> {
        let mut requests = self.nginx.requests()?;
        requests.retain(|request| request.server == server.ip().to_string());
        Ok(requests)
    }
}

/// Makes the last `[[upstream]]` trust only this authority.
pub fn with_ca_file(settings: TestSettings, authority: &Path) -> TestSettings {
    settings.of_upstream("ca_file", authority.display().to_string())
}

/// Gives the last `[[upstream]]` this client certificate.
pub fn with_client_certificate(settings: TestSettings, pair: &Pair) -> TestSettings {
    settings
        .of_upstream("client_cert_file", pair.certificate.display().to_string())
        .of_upstream("client_key_file", pair.key.display().to_string())
}
