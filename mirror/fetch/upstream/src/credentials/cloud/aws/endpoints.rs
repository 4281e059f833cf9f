//! The addresses of AWS's services for a registry or a command, chosen by the variables of the AWS
//! SDKs. Pure.

use darner_service_settings::cloud::{CloudVariables, EcrRegistry};
use url::Url;

const METADATA_IPV4: &str = "http://169.254.169.254";
const METADATA_IPV6: &str = "http://[fd00:ec2::254]";

#[derive(Debug)]
pub(super) struct AwsEndpoints {
    pub(super) ecr: Url,
    pub(super) sts: Url,
    /// The instance metadata service, without a slash at the end; `None` if it is disabled.
    pub(super) metadata: Option<String>,
}

impl AwsEndpoints {
    pub(super) fn new(variables: &CloudVariables, ecr: &EcrRegistry) -> Result<Self, String> {
        Self::in_region(variables, (&ecr.region, ecr.partition), Some(&ecr.api_host))
    }

    /// For a command, whose region is in the environment.
    pub(super) fn of_user(variables: &CloudVariables) -> Result<Self, String> {
        let region = variables.get("AWS_REGION");
        let region = region
            .or(variables.get("AWS_DEFAULT_REGION"))
            .unwrap_or("us-east-1");
        let partition = if region.starts_with("cn-") {
            "amazonaws.com.cn"
        } else {
            "amazonaws.com"
        };
        Self::in_region(variables, (region, partition), None)
    }

    fn in_region(
        variables: &CloudVariables,
        (home, domain): (&str, &str),
        registry_api: Option<&str>,
    ) -> Result<Self, String> {
        let is = |name, value: &str| {
            let given = variables.get(name);
            given.is_some_and(|given| given.eq_ignore_ascii_case(value))
        };
        let url = |variable, host: String| {
            let given = [variable, "AWS_ENDPOINT_URL"].into_iter();
            let mut given = given.filter(|_| !is("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "true"));
            let given = given.find_map(|name| Some((name, variables.get(name)?.to_owned())));
            let (name, text) = given.unwrap_or(("AWS_REGION", format!("https://{host}")));
            Url::parse(&text).map_err(|_| format!("{name} gives no valid URL"))
        };
        // The registry's own form counts only in its region: other regions may lack it.
        let form = |region: &str| {
            let own = registry_api.filter(|_| region == home);
            let is_fips =
                is("AWS_USE_FIPS_ENDPOINT", "true") || own.is_some_and(|it| it.contains("-fips."));
            let is_dual_stack = is("AWS_USE_DUALSTACK_ENDPOINT", "true")
                || own.is_some_and(|it| !it.starts_with("api."));
            let dual_stack = dual_stack_domain(domain).filter(|_| is_dual_stack);
            (if is_fips { "-fips" } else { "" }, dual_stack)
        };
        let ecr_host = match form(home) {
            (fips, Some(domain)) => format!("ecr{fips}.{home}.{domain}"),
            (fips, None) => format!("api.ecr{fips}.{home}.{domain}"),
        };
        // A private network has an endpoint of STS in its own region only.
        let region = variables.get("AWS_REGION").unwrap_or(home);
        let sts_host = match form(region) {
            (fips, Some(domain)) => format!("sts{fips}.{region}.{domain}"),
            // In GovCloud the plain name is the FIPS endpoint.
            _ if region.starts_with("us-gov-") => format!("sts.{region}.{domain}"),
            (fips, None) => format!("sts{fips}.{region}.{domain}"),
        };
        let metadata = match variables.get("AWS_EC2_METADATA_SERVICE_ENDPOINT") {
            _ if is("AWS_EC2_METADATA_DISABLED", "true") => None,
            Some(given) => Some(given.trim_end_matches('/')),
            None if is("AWS_EC2_METADATA_SERVICE_ENDPOINT_MODE", "IPv6") => Some(METADATA_IPV6),
            None => Some(METADATA_IPV4),
        };
        Ok(Self {
            ecr: url("AWS_ENDPOINT_URL_ECR", ecr_host)?,
            sts: url("AWS_ENDPOINT_URL_STS", sts_host)?,
            metadata: metadata.map(str::to_owned),
        })
    }
}

/// The domain of a partition's dual-stack APIs; `None` if it has none.
fn dual_stack_domain(partition: &str) -> Option<String> {
    match partition.strip_prefix("amazonaws.")? {
        "com" => Some("api.aws".to_owned()),
        end => Some(format!("api.amazonwebservices.{end}")),
    }
}

#[cfg(test)]
mod tests {
    use darner_service_settings::cloud::CloudRegistry;

    use super::*;

    const PLAIN: &str = "dkr.ecr.us-east-1.amazonaws.com";

    /// `variables` are `NAME=value` without `AWS_`, separated by spaces.
    fn endpoints(registry: &str, variables: &str) -> AwsEndpoints {
        let Some(CloudRegistry::Aws(ecr)) = CloudRegistry::of(&format!("1.{registry}")) else {
            panic!("{registry}");
        };
        let pairs = variables.split(' ').filter_map(|pair| pair.split_once('='));
        let pairs = pairs.map(|(name, value)| (format!("AWS_{name}").into(), value.into()));
        let found = AwsEndpoints::new(&CloudVariables::of(&pairs.collect::<Vec<_>>()), &ecr);
        let found = found.unwrap();
        if variables.is_empty() {
            assert_eq!(found.ecr.host_str(), Some(&*ecr.api_host));
        }
        found
    }

    #[test]
    fn sts_has_the_form_of_the_registry() {
        for (registry, sts) in [
            (PLAIN, "sts.us-east-1.amazonaws.com"),
            (
                "dkr.ecr-fips.us-east-1.amazonaws.com",
                "sts-fips.us-east-1.amazonaws.com",
            ),
            (
                "dkr.ecr-fips.us-gov-west-1.amazonaws.com",
                "sts.us-gov-west-1.amazonaws.com",
            ),
            ("dkr-ecr.us-west-2.on.aws", "sts.us-west-2.api.aws"),
            (
                "dkr-ecr-fips.us-west-2.on.aws",
                "sts-fips.us-west-2.api.aws",
            ),
            (
                "dkr-ecr.cn-north-1.on.amazonwebservices.com.cn",
                "sts.cn-north-1.api.amazonwebservices.com.cn",
            ),
            (
                "dkr-ecr.eusc-de-east-1.on.amazonwebservices.eu",
                "sts.eusc-de-east-1.api.amazonwebservices.eu",
            ),
            (
                "dkr.ecr.us-iso-east-1.c2s.ic.gov",
                "sts.us-iso-east-1.c2s.ic.gov",
            ),
        ] {
            assert_eq!(endpoints(registry, "").sts.host_str(), Some(sts));
        }
        let elsewhere = endpoints("dkr.ecr-fips.us-east-1.amazonaws.com", "REGION=eu-west-1");
        assert_eq!(
            elsewhere.sts.host_str(),
            Some("sts.eu-west-1.amazonaws.com")
        );
    }

    #[test]
    fn a_command_finds_sts_in_the_region_of_its_environment() {
        for (name, region, sts) in [
            ("AWS_REGION", "", "sts.us-east-1.amazonaws.com"),
            ("AWS_REGION", "eu-west-1", "sts.eu-west-1.amazonaws.com"),
            (
                "AWS_DEFAULT_REGION",
                "cn-north-1",
                "sts.cn-north-1.amazonaws.com.cn",
            ),
        ] {
            let found = AwsEndpoints::of_user(&CloudVariables::of(&[(name.into(), region.into())]));
            assert_eq!(found.unwrap().sts.host_str(), Some(sts));
        }
    }

    #[test]
    fn variables_choose_the_apis() {
        for (variables, ecr, sts) in [
            (
                "USE_FIPS_ENDPOINT=true",
                "api.ecr-fips.us-east-1.amazonaws.com",
                "sts-fips.us-east-1.amazonaws.com",
            ),
            (
                "USE_DUALSTACK_ENDPOINT=TRUE REGION=us-west-2",
                "ecr.us-east-1.api.aws",
                "sts.us-west-2.api.aws",
            ),
            ("ENDPOINT_URL=https://all.test", "all.test", "all.test"),
            (
                "ENDPOINT_URL=https://all.test ENDPOINT_URL_STS=https://sts.test",
                "all.test",
                "sts.test",
            ),
            (
                "ENDPOINT_URL=https://all.test IGNORE_CONFIGURED_ENDPOINT_URLS=true",
                "api.ecr.us-east-1.amazonaws.com",
                "sts.us-east-1.amazonaws.com",
            ),
        ] {
            let found = endpoints(PLAIN, variables);
            assert_eq!(
                (found.ecr.host_str(), found.sts.host_str()),
                (Some(ecr), Some(sts))
            );
        }
    }

    #[test]
    fn variables_choose_or_disable_the_metadata_service() {
        for (variables, expected) in [
            ("", Some(METADATA_IPV4)),
            (
                "EC2_METADATA_SERVICE_ENDPOINT_MODE=IPv6",
                Some(METADATA_IPV6),
            ),
            (
                "EC2_METADATA_SERVICE_ENDPOINT=http://m.test/",
                Some("http://m.test"),
            ),
            (
                "EC2_METADATA_SERVICE_ENDPOINT=http://m.test EC2_METADATA_DISABLED=true",
                None,
            ),
        ] {
            assert_eq!(endpoints(PLAIN, variables).metadata.as_deref(), expected);
        }
    }
}
