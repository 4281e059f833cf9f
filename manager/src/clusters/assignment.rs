//! Assigns hosts to clusters. Pure.
//!
//! Hosts report their labels and address themselves. These decide only which schedulers and seeds a
//! host receives, not what it is authorised for; that depends on its certificate.

use std::net::IpAddr;
use std::str::FromStr as _;
use std::sync::Arc;

use darner_api::clusters::{ClusterSettings, MemberRule};
use darner_proto::id::Host;
use darner_proto::invalid::Invalid;
use darner_proto::manager::Configuration;
use darner_proto::pattern::is_like;
use darner_proto::rules::Rules;
use ipnet::IpNet;

use super::passwords::RegistryPasswords;
use super::rules;
use crate::sort;

/// The cluster of hosts that match no other.
pub const DEFAULT: &str = "default";
/// Positions leave room to insert clusters between any two.
const MAX_POSITION: u32 = 1_000_000;
/// Maximum number of networks, hosts and labels each in one rule.
const MAX_MATCHERS: usize = 64;
/// Maximum length of a network, host or label in a rule.
const MAX_TEXT: usize = 253;

/// The clusters in the order in which hosts are matched.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClusterSet {
    clusters: Vec<Arc<CompiledCluster>>,
    /// The rules for hosts that match none of them.
    default_rules: NodeRuleSet,
    /// Stored rules that have no effect, each with the name of its cluster.
    ineffective: Vec<(String, Invalid)>,
}

#[derive(Debug, PartialEq, Eq)]
pub struct CompiledCluster {
    pub name: String,
    position: u32,
    matcher: MemberMatcher,
    rule_set: NodeRuleSet,
    ineffective: Vec<Invalid>,
}

/// The rules for nodes, with and without logins.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct NodeRuleSet {
    /// For nodes that read upstream for others.
    with_logins: Arc<Rules>,
    /// For all other nodes.
    without_logins: Arc<Rules>,
}

/// A parsed [`MemberRule`].
#[derive(Debug, Default, PartialEq, Eq)]
struct MemberMatcher {
    networks: Vec<IpNet>,
    rule: MemberRule,
}

impl CompiledCluster {
    /// Validates the settings of cluster `name`.
    ///
    /// # Errors
    /// A setting is invalid.
    pub fn new(
        name: &str,
        settings: &ClusterSettings,
        passwords: &RegistryPasswords,
    ) -> Result<Self, Invalid> {
        let matcher = MemberMatcher::new(&settings.members)?;
        let is_empty = matcher.rule == MemberRule::default();
        if name == DEFAULT && !is_empty {
            let why = format!(
                "of {DEFAULT:?} cannot be set: it has the hosts that match no other cluster"
            );
            return Err(Invalid::new("members", why));
        }
        if name != DEFAULT && is_empty {
            let why = "are empty: select its hosts by networks, hosts or labels";
            return Err(Invalid::new("members", why));
        }
        if settings.position > MAX_POSITION {
            let why = format!("is more than {MAX_POSITION}");
            return Err(Invalid::new("position", why));
        }
        Ok(Self {
            name: name.to_owned(),
            position: settings.position,
            matcher,
            rule_set: NodeRuleSet::new(rules::compile(&settings.rules, passwords)?),
            ineffective: rules::ineffective(&settings.rules),
        })
    }
}

impl ClusterSet {
    /// A set of these clusters and `default`.
    pub fn new(clusters: impl IntoIterator<Item = CompiledCluster>) -> Self {
        let all = clusters.into_iter().map(Arc::new);
        let (default_rules, mut clusters): (Vec<_>, Vec<_>) =
            all.partition(|cluster| cluster.name == DEFAULT);
        let all = default_rules.iter().chain(&clusters);
        let ineffective = all.flat_map(|cluster| {
            let rules = cluster.ineffective.iter();
            rules.map(|why| (cluster.name.clone(), why.clone()))
        });
        let ineffective = ineffective.collect();
        let default_rules = default_rules
            .first()
            .map(|cluster| cluster.rule_set.clone());
        sort::by(&mut clusters, |one, other| {
            let key = |cluster: &CompiledCluster| (cluster.position, cluster.name.clone());
            key(one).cmp(&key(other))
        });
        Self {
            clusters,
            default_rules: default_rules.unwrap_or_default(),
            ineffective,
        }
    }

    pub fn ineffective_rules(&self) -> &[(String, Invalid)] {
        &self.ineffective
    }

    /// The name of a host's cluster.
    pub fn of(&self, host: &Host) -> &str {
        self.find(host).map_or(DEFAULT, |cluster| &cluster.name)
    }

    /// Whether a cluster of this name exists.
    pub fn has(&self, name: &str) -> bool {
        name == DEFAULT || self.clusters.iter().any(|cluster| cluster.name == name)
    }

    fn find(&self, host: &Host) -> Option<&Arc<CompiledCluster>> {
        self.clusters
            .iter()
            .find(|cluster| cluster.matcher.matches(host))
    }

    /// Narrows the configuration to the host's cluster: its schedulers, its seeds and its rules.
    /// Logins are included only if `with_logins`, for nodes that read upstream for others. Without
    /// `host`, the [`DEFAULT`] cluster is used.
    pub fn configuration_for(
        &self,
        all: &Arc<Configuration>,
        host: Option<&Host>,
        with_logins: bool,
    ) -> Arc<Configuration> {
        if *self == Self::default() {
            return all.clone();
        }
        let own = host.and_then(|host| self.find(host));
        let rule_set = own.map_or(&self.default_rules, |cluster| &cluster.rule_set);
        let own = own.map_or(DEFAULT, |cluster| &cluster.name);
        let of_own = |hosts: &[Host]| {
            let hosts = hosts.iter().filter(|host| self.of(host) == own);
            hosts.cloned().collect()
        };
        Arc::new(Configuration {
            version: all.version,
            schedulers: of_own(&all.schedulers),
            seeds: of_own(&all.seeds),
            trust: all.trust.clone(),
            rules: if with_logins {
                &rule_set.with_logins
            } else {
                &rule_set.without_logins
            }
            .clone(),
        })
    }
}

impl NodeRuleSet {
    fn new(rules: Rules) -> Self {
        Self {
            without_logins: Arc::new(rules.without_logins()),
            with_logins: Arc::new(rules),
        }
    }
}

impl MemberMatcher {
    fn new(rule: &MemberRule) -> Result<Self, Invalid> {
        let labels = rule.labels.iter().flat_map(|(name, value)| [name, value]);
        let texts = rule.hosts.iter().chain(labels);
        for text in texts.chain(&rule.networks) {
            if text.is_empty() || text.len() > MAX_TEXT {
                let why = format!("{text:?} is empty or too long");
                return Err(Invalid::new("members", why));
            }
        }
        let counts = [rule.networks.len(), rule.hosts.len(), rule.labels.len()];
        if counts.iter().any(|count| *count > MAX_MATCHERS) {
            let why = format!("have more than {MAX_MATCHERS} networks, hosts or labels");
            return Err(Invalid::new("members", why));
        }
        let network = |text: &String| {
            let bad = |_| {
                let why = format!("{text:?} is not a network such as 10.1.0.0/16");
                Invalid::new("networks", why)
            };
            IpNet::from_str(text).map(|net| net.trunc()).map_err(bad)
        };
        Ok(Self {
            networks: rule
                .networks
                .iter()
                .map(network)
                .collect::<Result<_, _>>()?,
            rule: rule.clone(),
        })
    }

    fn matches(&self, host: &Host) -> bool {
        let MemberRule { hosts, labels, .. } = &self.rule;
        let id = host.id.as_str();
        let of_host = hosts.is_empty() || hosts.iter().any(|pattern| is_like(pattern, id));
        let has = |(name, value): (&String, &String)| {
            let label = host.labels.get(name);
            label.is_some_and(|label| is_like(value, label))
        };
        of_host && labels.iter().all(has) && self.matches_network(host)
    }

    fn matches_network(&self, host: &Host) -> bool {
        if self.networks.is_empty() {
            return true;
        }
        let address = host.address.rsplit_once(':').map_or("", |(at, _)| at);
        let address = address.trim_start_matches('[').trim_end_matches(']');
        let Ok(address) = address.parse::<IpAddr>() else {
            return false;
        };
        let address = address.to_canonical();
        self.networks
            .iter()
            .any(|network| network.contains(&address))
    }
}

#[cfg(test)]
mod tests {
    use darner_api::clusters::{GivenPasswords, NodeRules, RegistryRule};
    use darner_proto::id::Role;

    use super::*;

    fn host(id: &str, address: &str, labels: &[(&str, &str)]) -> Host {
        let labels = labels.iter();
        Host {
            id: id.parse().unwrap(),
            address: address.to_owned(),
            role: Role::Mirror,
            labels: labels
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                .collect(),
            signing_key: None,
            upload_slots: 16,
        }
    }

    fn cluster(name: &str, position: u32, members: MemberRule) -> CompiledCluster {
        let settings = ClusterSettings {
            position,
            members,
            ..ClusterSettings::default()
        };
        CompiledCluster::new(name, &settings, &RegistryPasswords::default()).unwrap()
    }

    fn rule(networks: &[&str], hosts: &[&str], labels: &[(&str, &str)]) -> MemberRule {
        let all = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
        MemberRule {
            networks: all(networks),
            hosts: all(hosts),
            labels: host("a", "a:1", labels).labels,
        }
    }

    #[test]
    fn a_host_belongs_to_the_first_matching_cluster() {
        let set = ClusterSet::new([
            cluster("edge", 2, rule(&["10.1.0.0/16", "fd00::/8"], &[], &[])),
            cluster("gpu", 1, rule(&[], &["gpu-*"], &[])),
            cluster(
                "west",
                2,
                rule(&["10.2.0.0/16"], &[], &[("zone", "west-*")]),
            ),
        ]);
        let of = |host: &Host| set.of(host).to_owned();
        assert_eq!(of(&host("a", "10.1.7.7:7421", &[])), "edge");
        assert_eq!(of(&host("a", "[fd00::1]:7421", &[])), "edge");
        assert_eq!(of(&host("a", "[::ffff:10.1.2.3]:7421", &[])), "edge");
        assert_eq!(of(&host("gpu-1", "10.1.7.7:7421", &[])), "gpu");
        assert_eq!(
            of(&host("a", "10.2.0.1:7421", &[("zone", "west-1")])),
            "west"
        );
        assert_eq!(
            of(&host("a", "10.2.0.1:7421", &[("zone", "east")])),
            DEFAULT
        );
        assert_eq!(
            of(&host("a", "10.3.0.1:7421", &[("zone", "west-1")])),
            DEFAULT
        );
        assert_eq!(of(&host("a", "name.example:7421", &[])), DEFAULT);
    }

    #[test]
    fn a_host_receives_the_schedulers_and_seeds_of_its_cluster() {
        let gpu = [("zone", "gpu")];
        let seeds = vec![host("a", "a:1", &[]), host("b", "b:1", &gpu)];
        let all = Arc::new(Configuration {
            version: 7,
            seeds: seeds.clone(),
            schedulers: seeds,
            ..Configuration::default()
        });
        let ids = |configuration: &Configuration| {
            let both = configuration.seeds.iter().chain(&configuration.schedulers);
            both.map(|host| host.id.to_string()).collect::<Vec<_>>()
        };
        let none = ClusterSet::default();
        assert!(Arc::ptr_eq(&none.configuration_for(&all, None, true), &all));
        let set = ClusterSet::new([cluster("gpu", 1, rule(&[], &[], &gpu))]);
        let configuration = set.configuration_for(&all, Some(&host("c", "c:1", &gpu)), false);
        assert_eq!(
            (ids(&configuration), configuration.version),
            (vec!["b".into(), "b".into()], 7)
        );
        let other = set.configuration_for(&all, Some(&host("c", "c:1", &[])), false);
        assert_eq!(ids(&other), ["a", "a"]);
        assert_eq!(set.configuration_for(&all, None, false), other);
    }

    #[test]
    fn nodes_receive_their_clusters_rules_and_seeds_the_passwords_too() {
        let settings = |members: MemberRule, registry: &str| ClusterSettings {
            members,
            rules: NodeRules {
                upstreams: vec![RegistryRule {
                    registry: registry.to_owned(),
                    url: Some(format!("https://{registry}")),
                    username: Some("ann".to_owned()),
                    ..RegistryRule::default()
                }],
                ..NodeRules::default()
            },
            ..ClusterSettings::default()
        };
        let compiled = |name: &str, members, registry: &str| {
            let given = format!(r#"{{"{registry}": "secret"}}"#);
            let given: GivenPasswords = serde_json::from_str(&given).unwrap();
            CompiledCluster::new(name, &settings(members, registry), &given.into()).unwrap()
        };
        let gpu = [("zone", "gpu")];
        let set = ClusterSet::new([
            compiled("gpu", rule(&[], &[], &gpu), "gpu.example"),
            compiled(DEFAULT, MemberRule::default(), "all.example"),
        ]);
        assert_eq!(set.of(&host("a", "a:1", &[])), DEFAULT);
        let all = Arc::new(Configuration::default());
        let configuration = |labels: &[(&str, &str)], with_logins| {
            let configuration =
                set.configuration_for(&all, Some(&host("a", "a:1", labels)), with_logins);
            let upstream = configuration.rules.upstreams[0].clone();
            (upstream.registry.to_string(), upstream.login.is_some())
        };
        assert_eq!(
            configuration(&gpu, false),
            ("gpu.example".to_owned(), false)
        );
        assert_eq!(configuration(&gpu, true), ("gpu.example".to_owned(), true));
        assert_eq!(configuration(&[], true), ("all.example".to_owned(), true));
        assert_eq!(configuration(&[], false), ("all.example".to_owned(), false));
    }

    #[test]
    fn a_cluster_needs_a_valid_member_rule() {
        let refused = |name: &str, members: MemberRule| {
            let settings = ClusterSettings {
                members,
                ..ClusterSettings::default()
            };
            let compiled = CompiledCluster::new(name, &settings, &RegistryPasswords::default());
            compiled.unwrap_err().to_string()
        };
        assert!(refused("edge", MemberRule::default()).contains("empty"));
        assert!(refused(DEFAULT, rule(&[], &["a"], &[])).contains("members"));
        assert!(refused("edge", rule(&["10.1"], &[], &[])).contains("10.1"));
        assert!(refused("edge", rule(&[], &[""], &[])).contains("members"));
        refused("edge", rule(&[], &["a"; 65], &[]));
    }
}
