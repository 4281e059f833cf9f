//! An upstream registry's address, and the redirects and token services that are allowed for it.
//! Pure.

use darner_proto::name::RepositoryName;
use darner_proto::pattern::RegistryPattern;
use http::HeaderValue;
use percent_encoding::{CONTROLS, percent_encode};
use url::{Host, Url};

use super::error::UpstreamFault;
use super::metrics::UpstreamRequestKind;

/// Registries whose token service is on another host, by the host that is contacted, as their
/// documentation and their challenges say.
const TOKEN_SERVICES: [(&str, &str); 4] = [
    ("registry-1.docker.io", "auth.docker.io"),
    ("index.docker.io", "auth.docker.io"),
    ("registry.gitlab.com", "gitlab.com"),
    ("nvcr.io", "authn.nvidia.com"),
];

/// The name under which Docker Hub's repositories of one component mean `library/...`.
const DOCKER_HUB: &str = "docker.io";
const DOCKER_HUB_HOSTS: [&str; 2] = ["registry-1.docker.io", "index.docker.io"];

/// A registry's own address.
#[derive(Debug)]
pub(super) struct RegistryOrigin {
    base: Url,
    /// The path before `/v2/`.
    path_prefix: String,
    /// The prefix of repository names, with a trailing slash. Caches that serve several registries
    /// on one host use it.
    project: String,
    is_docker_hub: bool,
    has_other_host: bool,
    /// The registry's name, if the address is not its own. A cache for several registries reads it
    /// from `?ns=`.
    namespace: Option<String>,
    /// A token service on another host, configured by the operator.
    token_service: Option<Url>,
}

impl RegistryOrigin {
    /// `text` is `https://host[:port][/prefix][/v2[/project]]`, or `http://` where the operator
    /// wrote that.
    pub(super) fn new(name: &RegistryPattern, text: &str) -> Result<Self, UpstreamFault> {
        let base = Url::parse(text).map_err(|_| UpstreamFault::Setup("its url is not a URL"))?;
        if !matches!(base.scheme(), "http" | "https") || base.host().is_none() {
            return Err(UpstreamFault::Setup(
                "its url is neither https:// nor http://",
            ));
        }
        if has_credentials(&base) || base.query().is_some() || base.fragment().is_some() {
            return Err(UpstreamFault::Setup(
                "its url carries more than host, port and prefix; credentials go into username and password_file",
            ));
        }
        let (path_prefix, project) = split_at_v2(base.path());
        let is_own = base.authority() == name.as_str().trim_end_matches(":443")
            || name.as_str() == DOCKER_HUB && DOCKER_HUB_HOSTS.contains(&base.authority());
        Ok(Self {
            namespace: (!is_own).then(|| name.as_str().to_owned()),
            has_other_host: base.host_str() != name.as_str().split(':').next(),
            base,
            path_prefix,
            project,
            is_docker_hub: name.as_str() == DOCKER_HUB,
            token_service: None,
        })
    }

    /// Whether the host differs from the registry's name, as that of a cache does.
    pub(super) fn has_other_host(&self) -> bool {
        self.has_other_host
    }

    /// Whether it is the address that the registry's name stands for.
    pub(super) fn is_default(&self) -> bool {
        self.namespace.is_none() && self.path_prefix.is_empty() && self.project.is_empty()
    }

    /// Sets the token service that the operator has configured.
    pub(super) fn with_token_service(self, url: Option<&str>) -> Result<Self, UpstreamFault> {
        let token_service = url.map(Url::parse).transpose();
        let token_service =
            token_service.map_err(|_| UpstreamFault::Setup("its token_service is not a URL"))?;
        Ok(Self {
            token_service,
            ..self
        })
    }

    /// The whole name upstream knows a repository by. Docker Hub keeps `docker.io/debian`, as
    /// people and some clients write it, under `library/debian`.
    pub(super) fn repository(&self, name: &RepositoryName) -> String {
        let (project, name) = (&self.project, name.as_str());
        if self.is_docker_hub && !name.contains('/') {
            format!("{project}library/{name}")
        } else {
            format!("{project}{name}")
        }
    }

    /// `<path_prefix>/v2/<repository>/<rest>`, of the repository's whole name; both parts are by
    /// the specification's grammar.
    pub(super) fn url(&self, repository: &str, rest: &str, query: Option<&str>) -> Url {
        let mut url = self.base.clone();
        url.set_path(&format!("{}/v2/{repository}/{rest}", self.path_prefix));
        url.set_query(query);
        if let Some(namespace) = &self.namespace {
            url.query_pairs_mut().append_pair("ns", namespace);
        }
        url
    }

    /// `<path_prefix>/v2/`, which returns the registry's authentication challenge.
    pub(super) fn ping(&self) -> Url {
        let mut url = self.base.clone();
        url.set_path(&format!("{}/v2/", self.path_prefix));
        url
    }

    /// The URL that repositories' names are appended to.
    pub(super) fn root(&self) -> String {
        format!("{}{}", self.ping(), self.project)
    }

    /// The host as it stands in URLs.
    pub(super) fn host(&self) -> Option<Host<&str>> {
        self.base.host()
    }

    /// Whether the host is one of these.
    pub(super) fn is_known_as(&self, hosts: &[&str]) -> bool {
        self.base
            .host_str()
            .is_some_and(|host| hosts.contains(&host))
    }

    /// The key under which credentials are stored: the host, and the port unless it is the default.
    pub(super) fn host_and_port(&self) -> String {
        let host = self.base.host_str().unwrap_or_default();
        match self.base.port() {
            Some(port) => format!("{host}:{port}"),
            None => host.to_owned(),
        }
    }

    /// Whether `url` has the scheme, host and port that credentials of this registry belong to.
    pub(super) fn owns(&self, url: &Url) -> bool {
        self.base.origin() == url.origin()
    }

    /// Whether `url` is at the registry, and the registry has the host to itself.
    pub(super) fn is_whole(&self, url: &Url) -> bool {
        self.owns(url) && self.has_host()
    }

    fn has_host(&self) -> bool {
        self.path_prefix.is_empty() && self.project.is_empty()
    }

    /// Rewrites `url` to the registry's host and port; `None` unless the registry has an `http://`
    /// host to itself.
    pub(super) fn moved(&self, url: &Url) -> Option<Url> {
        if self.base.scheme() != "http" || !self.has_host() {
            return None;
        }
        let mut moved = url.clone();
        moved.set_scheme("http").ok()?;
        moved.set_host(self.base.host_str()).ok()?;
        moved.set_port(self.base.port()).ok()?;
        Some(moved)
    }

    /// Its host and port.
    pub(super) fn route_host(&self) -> Option<(String, Option<u16>)> {
        host_and_port(&self.base)
    }

    /// The host and port of the configured token service.
    pub(super) fn given_token_host(&self) -> Option<(String, Option<u16>)> {
        host_and_port(self.token_service.as_ref()?)
    }

    /// The hosts of its token service, where that is known to be another.
    pub(super) fn token_hosts(&self) -> impl Iterator<Item = &'static str> {
        let host = self
            .base
            .host_str()
            .filter(|_| self.base.scheme() == "https");
        let own = TOKEN_SERVICES
            .iter()
            .filter(move |(registry, _)| Some(*registry) == host);
        own.map(|(_, service)| *service)
    }

    /// Resolves and checks a redirect from `from`. Plain HTTP is allowed if the registry itself is
    /// at `http://`. It is also allowed for blobs, which are verified by digest and may be on
    /// storage in the registry's own network.
    pub(super) fn redirect(
        &self,
        from: &Url,
        location: &HeaderValue,
        kind: UpstreamRequestKind,
    ) -> Result<Url, UpstreamFault> {
        let target = redirected(from, location);
        let target = target.ok_or(UpstreamFault::Redirect("to something that is not a URL"))?;
        let is_verified_by_digest = kind == UpstreamRequestKind::Blob && target.scheme() == "http";
        if !is_verified_by_digest && !self.may_use_scheme_of(&target) {
            return Err(UpstreamFault::Redirect("to something that is not https"));
        }
        if has_credentials(&target) || target.host().is_none() {
            return Err(UpstreamFault::Redirect(
                "to a URL with a user in it, or no host",
            ));
        }
        Ok(target)
    }

    /// A challenge's realm as the URL of the token service, if it is one for this registry: on its
    /// own host, or on the host known to belong to it.
    pub(super) fn token_service(&self, realm: &str) -> Result<Url, UpstreamFault> {
        let url = Url::parse(realm)
            .map_err(|_| UpstreamFault::InvalidResponse("a token service that is no URL"))?;
        let vetted = !has_credentials(&url)
            && (self.is_given_service(&url)
                || self.may_use_scheme_of(&url)
                    && (self.is_on_own_host(&url) || self.is_known_service(&url)));
        if vetted {
            return Ok(url);
        }
        Err(UpstreamFault::Realm(url.origin().ascii_serialization()))
    }

    /// Like `token_service`, but accepts other hosts and plain HTTP. The flag is true if the
    /// service belongs to the registry; only then does it get the operator's credentials.
    pub(super) fn any_token_service(&self, realm: &str) -> Result<(Url, bool), UpstreamFault> {
        let fault = match self.token_service(realm) {
            Ok(url) => return Ok((url, true)),
            Err(fault) => fault,
        };
        let url = Url::parse(realm).ok();
        let harmless = url.filter(|url| {
            url.host().is_some()
                && !has_credentials(url)
                && matches!(url.scheme(), "http" | "https")
        });
        harmless.map(|url| (url, false)).ok_or(fault)
    }

    fn is_given_service(&self, url: &Url) -> bool {
        let given = self.token_service.as_ref();
        given.is_some_and(|given| given.origin() == url.origin())
    }

    fn is_on_own_host(&self, url: &Url) -> bool {
        // A registry at `http://` or on this machine may have its token service on another port.
        let any_port = self.base.scheme() == "http" || self.is_loopback();
        url.host().is_some()
            && url.host() == self.base.host()
            && (any_port || url.port_or_known_default() == self.base.port_or_known_default())
    }

    fn is_known_service(&self, url: &Url) -> bool {
        let (Some(registry), Some(service)) = (self.base.host_str(), url.host_str()) else {
            return false;
        };
        self.base.scheme() == "https"
            && url.scheme() == "https"
            && url.port().is_none()
            && TOKEN_SERVICES.contains(&(registry, service))
    }

    pub(super) fn may_use_scheme_of(&self, url: &Url) -> bool {
        url.scheme() == "https" || (url.scheme() == "http" && self.base.scheme() == "http")
    }

    pub(super) fn is_secure(&self) -> bool {
        self.base.scheme() == "https"
    }

    /// Whether the operator wrote an address or name of this machine.
    pub(super) fn is_loopback(&self) -> bool {
        match self.base.host() {
            Some(Host::Domain(name)) => name == "localhost" || name.ends_with(".localhost"),
            Some(Host::Ipv4(address)) => address.is_loopback(),
            Some(Host::Ipv6(address)) => address.is_loopback(),
            None => false,
        }
    }
}

/// Where a `Location` leads. Some servers write names with letters beyond ASCII as they are.
pub(super) fn redirected(from: &Url, location: &HeaderValue) -> Option<Url> {
    let text = percent_encode(location.as_bytes(), CONTROLS).to_string();
    from.join(&text).ok()
}

/// Splits a registry's path at the last `/v2/`. Without one, the whole path is the first part.
fn split_at_v2(path: &str) -> (String, String) {
    let path = format!("{}/", path.trim_end_matches('/'));
    match path.rsplit_once("/v2/") {
        Some((path_prefix, project)) => (path_prefix.to_owned(), project.to_owned()),
        None => (path.trim_end_matches('/').to_owned(), String::new()),
    }
}

fn host_and_port(url: &Url) -> Option<(String, Option<u16>)> {
    Some((url.host_str()?.to_owned(), url.port_or_known_default()))
}

fn has_credentials(url: &Url) -> bool {
    !url.username().is_empty() || url.password().is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin(name: &str, url: &str) -> RegistryOrigin {
        RegistryOrigin::new(&name.parse().unwrap(), url).unwrap()
    }

    #[test]
    fn repositories_are_where_the_path_says() {
        for (base, ping, found) in [
            ("", "/v2/", "/v2/library/a"),
            ("/v2/", "/v2/", "/v2/library/a"),
            ("/cache", "/cache/v2/", "/cache/v2/library/a"),
            ("/v2/hubproxy", "/v2/", "/v2/hubproxy/library/a"),
            ("/v2/a/b/", "/v2/", "/v2/a/b/library/a"),
            ("/api/hub/v2", "/api/hub/v2/", "/api/hub/v2/library/a"),
            ("/v2/api/v2", "/v2/api/v2/", "/v2/api/v2/library/a"),
            ("/v2x/hub", "/v2x/hub/v2/", "/v2x/hub/v2/library/a"),
        ] {
            let host = "https://r.example:8443";
            let origin = origin("docker.io", &format!("{host}{base}"));
            let repository = origin.repository(&"a".parse().unwrap());
            let url = origin.url(&repository, "tags/list", Some("n=1"));
            assert_eq!(
                url.as_str(),
                format!("{host}{found}/tags/list?n=1&ns=docker.io")
            );
            assert_eq!(origin.ping().as_str(), format!("{host}{ping}"));
        }
    }

    #[test]
    fn only_another_host_is_told_the_registry() {
        for (name, url, query) in [
            ("docker.io", "https://registry-1.docker.io", None),
            ("ghcr.io", "https://ghcr.io:443/v2/team", None),
            ("r.example:5000", "http://r.example:5000", None),
            (
                "r.example:5000",
                "http://r.example:5001",
                Some("ns=r.example%3A5000"),
            ),
            ("ghcr.io", "https://cache.example", Some("ns=ghcr.io")),
        ] {
            assert_eq!(
                origin(name, url).url("a", "manifests/v1", None).query(),
                query,
                "{url}"
            );
        }
    }

    #[test]
    fn only_docker_hub_has_a_library() {
        let hub = origin("docker.io", "https://registry-1.docker.io");
        assert_eq!(hub.repository(&"debian".parse().unwrap()), "library/debian");
        assert_eq!(hub.repository(&"a/debian".parse().unwrap()), "a/debian");
        let other = origin("quay.io", "https://quay.io");
        assert_eq!(other.repository(&"debian".parse().unwrap()), "debian");
    }

    #[test]
    fn addresses_with_more_than_an_address_are_refused() {
        for url in [
            "ftp://r.example",
            "https://user:pw@r.example",
            "https://r.example?x=1",
            "r.example",
        ] {
            let refused = RegistryOrigin::new(&"r.example".parse().unwrap(), url);
            assert!(refused.is_err(), "{url}");
        }
    }

    #[test]
    fn realms_are_vetted() {
        for (registry, realm, vetted) in [
            (
                "https://registry-1.docker.io",
                "https://auth.docker.io/token",
                true,
            ),
            (
                "https://registry-1.docker.io",
                "http://auth.docker.io/token",
                false,
            ),
            (
                "https://registry-1.docker.io",
                "https://auth.docker.io:8443/token",
                false,
            ),
            (
                "https://registry-1.docker.io",
                "https://auth.docker.io.evil.example/token",
                false,
            ),
            (
                "https://registry-1.docker.io",
                "https://auth.docker.io@evil.example/token",
                false,
            ),
            (
                "https://registry-1.docker.io",
                "https://u@auth.docker.io/token",
                false,
            ),
            (
                "https://registry.gitlab.com",
                "https://gitlab.com/jwt/auth",
                true,
            ),
            ("https://quay.io", "https://quay.io/v2/auth", true),
            ("https://quay.io", "https://quay.io:444/v2/auth", false),
            ("https://quay.io", "https://auth.docker.io/token", false),
            ("https://quay.io", "/v2/auth", false),
            ("http://10.0.0.1:5000", "http://10.0.0.1:5001/auth", true),
            ("http://10.0.0.1:5000", "http://10.0.0.2:5000/auth", false),
            ("http://10.0.0.1:5000", "https://10.0.0.1/auth", true),
            ("https://localhost:5000", "https://localhost:5001/", true),
            ("https://localhost:5000", "http://localhost:5001/", false),
        ] {
            let origin = origin("r.example", registry);
            let found = origin.token_service(realm).is_ok();
            assert_eq!(found, vetted, "{registry} names {realm}");
        }
    }

    #[test]
    fn a_token_service_elsewhere_is_where_the_operator_says() {
        let origin = origin("r.example", "https://r.example");
        let origin = origin.with_token_service(Some("https://auth.example:444/token"));
        let origin = origin.unwrap();
        for (realm, vetted) in [
            ("https://auth.example:444/jwt/auth", true),
            ("https://r.example/token", true),
            ("https://auth.example/jwt/auth", false),
            ("http://auth.example:444/jwt/auth", false),
            ("https://u@auth.example:444/jwt/auth", false),
            ("https://auth.example.evil.example:444/", false),
        ] {
            assert_eq!(origin.token_service(realm).is_ok(), vetted, "{realm}");
        }
        let fault = origin.token_service("https://other.example/x?a=b");
        let message = fault.unwrap_err().to_string();
        assert!(
            message.contains(r#"token_service = "https://other.example""#),
            "{message}"
        );
    }

    #[test]
    fn redirects_stay_https_and_without_users() {
        let secure = origin("r.example", "https://r.example");
        let plain = origin("r.example", "http://r.example");
        for (location, from_secure, from_plain, blob) in [
            ("/v2/other", true, true, true),
            ("https://cdn.example/x?sig=1", true, true, true),
            ("http://cdn.example/x", false, true, true),
            ("https://u:p@cdn.example/x", false, false, false),
            ("http://u:p@cdn.example/x", false, false, false),
            ("file:///etc/passwd", false, false, false),
            ("data:text/plain,x", false, false, false),
        ] {
            let header = HeaderValue::from_static(location);
            for (origin, kind, allowed) in [
                (&secure, UpstreamRequestKind::Manifest, from_secure),
                (&plain, UpstreamRequestKind::Manifest, from_plain),
                (&secure, UpstreamRequestKind::Blob, blob),
            ] {
                let from = origin.url("a", "blobs/x", None);
                let found = origin.redirect(&from, &header, kind).is_ok();
                assert_eq!(found, allowed, "{kind:?}: {from} to {location}");
            }
        }
    }

    #[test]
    fn a_location_may_have_any_letters() {
        let from = Url::parse("https://r.example/a/b").unwrap();
        for (location, expected) in [
            (&b"c?d=%2F"[..], "https://r.example/a/c?d=%2F"),
            ("/caf\u{e9}".as_bytes(), "https://r.example/caf%C3%A9"),
            (b"/caf\xe9", "https://r.example/caf%E9"),
            (b"//s.example/x y", "https://s.example/x%20y"),
        ] {
            let header = HeaderValue::from_bytes(location).unwrap();
            assert_eq!(redirected(&from, &header).unwrap().as_str(), expected);
        }
    }

    #[test]
    fn credentials_belong_to_scheme_host_and_port() {
        let origin = origin("r.example", "https://r.example");
        for (url, owned) in [
            ("https://r.example:443/x", true),
            ("https://r.example:444/x", false),
            ("http://r.example/x", false),
            ("https://cdn.r.example/x", false),
        ] {
            assert_eq!(origin.owns(&Url::parse(url).unwrap()), owned, "{url}");
        }
    }
}
