//! The registries of the three large clouds, recognised by their hosts: ECR, Artifact Registry and
//! ACR. Pure.
//!
//! Only the cloud, or the operator's own DNS, decides where such a name leads. So these names may
//! lead into a private network, although clients choose them.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::sync::LazyLock;

use darner_proto::pattern::{RegistryPattern, is_host_like};

/// The partitions of AWS: the domain, and what follows `on.` and `api.` in its dual-stack names.
const AWS_PARTITIONS: [(&str, Option<&str>); 7] = [
    ("amazonaws.com", Some("aws")),
    ("amazonaws.com.cn", Some("amazonwebservices.com.cn")),
    ("amazonaws.eu", Some("amazonwebservices.eu")),
    ("c2s.ic.gov", None),
    ("sc2s.sgov.gov", None),
    ("cloud.adc-e.uk", None),
    ("csp.hci.ic.gov", None),
];
/// The dual-stack name of `public.ecr.aws`.
const ECR_PUBLIC: &str = "ecr-public.aws.com";
const GOOGLE_HOSTS: [&str; 5] = [
    "gcr.io",
    "*.gcr.io",
    "*-docker.pkg.dev",
    "docker.*.rep.pkg.dev",
    "docker.s3nsregistry.fr",
];
/// The `*` also covers regional endpoints and data endpoints.
const AZURE_HOSTS: [&str; 7] = [
    "*.azurecr.io",
    "*.azurecr.cn",
    "*.azurecr.us",
    "*.azurecr.de",
    "*.azurecr.sovcloud-azure.de",
    "*.azurecr.eaglex.ic.gov",
    "*.azurecr.microsoft.scloud",
];
/// Besides S3, where these registries redirect requests for blobs.
const STORAGE_HOSTS: [&str; 5] = [
    "storage.googleapis.com",
    "*.storage.googleapis.com",
    "*.blob.core.windows.net",
    "*.blob.core.chinacloudapi.cn",
    "*.blob.core.usgovcloudapi.net",
];
/// The variables in which the clouds describe a workload's identity begin with one of these.
const VARIABLE_PREFIXES: [&str; 3] = ["AWS_", "AZURE_", "GCE_METADATA_"];

static HOST_PATTERNS: LazyLock<Vec<String>> = LazyLock::new(|| {
    let ecr = AWS_PARTITIONS.iter().flat_map(|(domain, dual_stack)| {
        ["ecr", "ecr-fips"].into_iter().flat_map(move |service| {
            let dual_stack = dual_stack.map(|domain| format!("*.dkr-{service}.*.on.{domain}"));
            let plain = format!("*.dkr.{service}.*.{domain}");
            [plain].into_iter().chain(dual_stack)
        })
    });
    let others = GOOGLE_HOSTS.into_iter().chain(AZURE_HOSTS);
    let others = others.chain([ECR_PUBLIC]).map(str::to_owned);
    ecr.chain(others).collect()
});

/// A registry that accepts its cloud's identities.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CloudRegistry {
    Aws(EcrRegistry),
    Google,
    Azure,
}

/// What the host of a private ECR registry says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EcrRegistry {
    pub region: String,
    /// The domain of its partition, such as `amazonaws.com`.
    pub partition: &'static str,
    /// The host of the API that issues its passwords. It is FIPS or dual-stack if the registry's
    /// host is.
    pub api_host: String,
}

/// The environment variables that describe this process's identity in a cloud. `Debug` omits them.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct CloudVariables(BTreeMap<String, String>);

/// The patterns of the registries' hosts, for [`is_host_like`].
pub fn host_patterns() -> impl Iterator<Item = &'static str> {
    HOST_PATTERNS.iter().map(String::as_str)
}

/// Whether `registry`, a host with or without a port, is a registry of a cloud.
pub fn is_registry(registry: &str) -> bool {
    let host = without_https_port(registry);
    host == ECR_PUBLIC || CloudRegistry::of(host).is_some()
}

/// The name under which metrics count a cloud's registry that has no label of its own: one of a
/// fixed set. Managers parse it.
pub fn counted_as(registry: &str) -> Option<RegistryPattern> {
    let host = without_https_port(registry);
    let pattern = host_patterns().find(|pattern| is_host_like(pattern, host))?;
    pattern.replace("*-docker", "*").parse().ok()
}

/// Whether `host` is a cloud's object storage.
pub fn is_storage(host: &str) -> bool {
    let is_s3 = |(domain, _): &(&str, _)| {
        let above = host
            .strip_suffix(domain)
            .and_then(|it| it.strip_suffix('.'));
        // `s3.<region>`, `s3.dualstack.<region>` or `s3-<region>`, after the bucket.
        let labels: Vec<_> = above.unwrap_or_default().rsplit('.').collect();
        match labels[..] {
            [_, "dualstack", service, ..] => is_s3_label(service),
            [last, ..] if is_s3_label(last) => true,
            [region, service, ..] => is_s3_label(service) && is_region(region),
            _ => false,
        }
    };
    is_any(&STORAGE_HOSTS, host) || AWS_PARTITIONS.iter().any(is_s3)
}

impl CloudRegistry {
    /// `registry` is a host in lower case, with or without a port.
    pub fn of(registry: &str) -> Option<Self> {
        match without_https_port(registry) {
            host if is_any(&GOOGLE_HOSTS, host) => Some(Self::Google),
            host if is_any(&AZURE_HOSTS, host) => Some(Self::Azure),
            host => EcrRegistry::of(host).map(Self::Aws),
        }
    }
}

impl EcrRegistry {
    fn of(host: &str) -> Option<Self> {
        let (account, rest) = host.split_once(".dkr")?;
        let (separator, rest) = rest.split_at_checked(1)?;
        let (service, rest) = rest.split_once('.')?;
        let (region, domain) = rest.split_once('.')?;
        let is_account = !account.is_empty() && account.bytes().all(|it| it.is_ascii_digit());
        if !is_account || !matches!(service, "ecr" | "ecr-fips") || !is_region(region) {
            return None;
        }
        let dual_stack = domain.strip_prefix("on.");
        let (partition, api_host) = AWS_PARTITIONS.iter().find_map(|(partition, dual)| {
            let api_host = match (separator, dual) {
                (".", _) if domain == *partition => format!("api.{service}.{region}.{domain}"),
                ("-", Some(dual)) if dual_stack == Some(dual) => {
                    format!("{service}.{region}.api.{dual}")
                }
                _ => return None,
            };
            Some((*partition, api_host))
        })?;
        Some(Self {
            region: region.to_owned(),
            partition,
            api_host,
        })
    }
}

/// Buckets have hosts under the same domain, in which S3 stands where the region would.
fn is_region(label: &str) -> bool {
    label.ends_with(|last: char| last.is_ascii_digit()) && !is_s3_label(label)
}

fn is_s3_label(label: &str) -> bool {
    label == "s3" || label.starts_with("s3-")
}

fn is_any(patterns: &[&str], host: &str) -> bool {
    let may_match = |pattern: &&&str| pattern.rsplit('.').next() == host.rsplit('.').next();
    let mut candidates = patterns.iter().filter(may_match);
    candidates.any(|pattern| is_host_like(pattern, host))
}

fn without_https_port(registry: &str) -> &str {
    registry.strip_suffix(":443").unwrap_or(registry)
}

impl CloudVariables {
    /// Selects them from a process's environment. An empty variable counts as missing.
    pub fn of(environment: &[(OsString, OsString)]) -> Self {
        let selected = environment.iter().filter_map(|(name, value)| {
            let (name, value) = (name.to_str()?, value.to_str()?);
            let is_wanted = VARIABLE_PREFIXES.iter().any(|it| name.starts_with(it));
            (is_wanted && !value.is_empty()).then(|| (name.to_owned(), value.to_owned()))
        });
        Self(selected.collect())
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }
}

impl fmt::Debug for CloudVariables {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CloudVariables")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_form_of_ecr_names_its_api_and_its_label() {
        for (host, api) in [
            (
                "dkr.ecr.us-east-1.amazonaws.com",
                "api.ecr.us-east-1.amazonaws.com",
            ),
            (
                "dkr.ecr.eu-west-1.amazonaws.com:443",
                "api.ecr.eu-west-1.amazonaws.com",
            ),
            (
                "dkr.ecr-fips.us-gov-west-1.amazonaws.com",
                "api.ecr-fips.us-gov-west-1.amazonaws.com",
            ),
            ("dkr-ecr.us-west-2.on.aws", "ecr.us-west-2.api.aws"),
            (
                "dkr-ecr-fips.us-east-2.on.aws",
                "ecr-fips.us-east-2.api.aws",
            ),
            (
                "dkr.ecr.cn-north-1.amazonaws.com.cn",
                "api.ecr.cn-north-1.amazonaws.com.cn",
            ),
            (
                "dkr-ecr.cn-north-1.on.amazonwebservices.com.cn",
                "ecr.cn-north-1.api.amazonwebservices.com.cn",
            ),
            (
                "dkr.ecr.eusc-de-east-1.amazonaws.eu",
                "api.ecr.eusc-de-east-1.amazonaws.eu",
            ),
            (
                "dkr.ecr.us-iso-east-1.c2s.ic.gov",
                "api.ecr.us-iso-east-1.c2s.ic.gov",
            ),
            (
                "dkr.ecr.us-isob-east-1.sc2s.sgov.gov",
                "api.ecr.us-isob-east-1.sc2s.sgov.gov",
            ),
            (
                "dkr.ecr.eu-isoe-west-1.cloud.adc-e.uk",
                "api.ecr.eu-isoe-west-1.cloud.adc-e.uk",
            ),
            (
                "dkr.ecr.us-isof-south-1.csp.hci.ic.gov",
                "api.ecr.us-isof-south-1.csp.hci.ic.gov",
            ),
        ] {
            let host = format!("123456789012.{host}");
            let Some(CloudRegistry::Aws(ecr)) = CloudRegistry::of(&host) else {
                panic!("{host}");
            };
            assert_eq!(ecr.api_host, api);
            let label = counted_as(&host).expect(&host);
            assert!(label.as_str().starts_with("*.dkr") && !label.as_str().contains(&ecr.region));
        }
    }

    #[test]
    fn registries_of_google_and_azure_are_recognised() {
        use CloudRegistry::{Azure, Google};
        for (host, cloud, label) in [
            ("eu.gcr.io", Google, "*.gcr.io"),
            ("us-docker.pkg.dev", Google, "*.pkg.dev"),
            ("europe-west3-docker.pkg.dev:443", Google, "*.pkg.dev"),
            (
                "docker.me-central2.rep.pkg.dev",
                Google,
                "docker.*.rep.pkg.dev",
            ),
            ("acme.azurecr.io", Azure, "*.azurecr.io"),
            ("acme-e7ggejfuhzhgedc8.azurecr.io", Azure, "*.azurecr.io"),
            ("acme.westus3.geo.azurecr.io", Azure, "*.azurecr.io"),
            ("acme.azurecr.cn", Azure, "*.azurecr.cn"),
            ("acme.azurecr.us", Azure, "*.azurecr.us"),
        ] {
            assert_eq!(CloudRegistry::of(host), Some(cloud), "{host}");
            assert_eq!(counted_as(host).unwrap().as_str(), label);
        }
        assert!(is_registry(ECR_PUBLIC) && CloudRegistry::of(ECR_PUBLIC).is_none());
    }

    #[test]
    fn similar_hosts_are_no_registries() {
        for host in [
            "1.dkr.ecr.us-east-1.amazonaws.com.evil.test",
            "1.dkr.ecr.us-east-1.amazonaws.com:22",
            "1.dkr.ecr.s3.amazonaws.com",
            "1.dkr.ecr.s3-us-west-2.amazonaws.com",
            "1.dkr.ecr.us-east-1.elb.amazonaws.com",
            "1.dkr.ecr.us-east-1.on.aws",
            "a.1.dkr.ecr.us-east-1.amazonaws.com",
            "us-python.pkg.dev",
            "us-docker.pkg.dev.evil.test",
            "evilgcr.io",
            "azurecr.io",
            "acme.notazurecr.io",
            "acme.azurecr.io:5000",
        ] {
            assert!(!is_registry(host), "{host}");
        }
    }

    #[test]
    fn storage_is_told_from_hosts_whose_addresses_customers_choose() {
        for (host, expected) in [
            (
                "prod-eu-west-1-starport-layer-bucket.s3.eu-west-1.amazonaws.com",
                true,
            ),
            ("b.s3.dualstack.us-east-1.amazonaws.com", true),
            ("b.s3-fips.us-east-1.amazonaws.com", true),
            ("b.s3-us-west-2.amazonaws.com", true),
            ("b.s3.cn-north-1.amazonaws.com.cn", true),
            ("storage.googleapis.com", true),
            ("wusmanaged1.blob.core.windows.net", true),
            ("s3-1.us-east-1.elb.amazonaws.com", false),
            ("s3-1.elb.us-east-1.amazonaws.com", false),
            ("s3.evilamazonaws.com", false),
            ("metadata.google.internal", false),
        ] {
            assert_eq!(is_storage(host), expected, "{host}");
        }
    }

    #[test]
    fn every_registry_has_a_label() {
        let good = [
            "1.dkr.ecr.us-east-1.amazonaws.com",
            "1.dkr-ecr-fips.us-east-1.on.aws",
            "us-docker.pkg.dev",
        ];
        darner_mutate::each_text("cloud-hosts", &good, |host| {
            is_storage(host);
            assert!(!is_registry(host) || counted_as(host).is_some(), "{host}");
        });
    }
}
