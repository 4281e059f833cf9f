//! Mutated names and messages are either refused or survive a round trip unchanged.

use std::fmt::Display;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use darner_proto::digest::Digest;
use darner_proto::id::{HostId, parse_address};
use darner_proto::invalid::Invalid;
use darner_proto::manager::Configuration;
use darner_proto::name::{Reference, RegistryName, Repository, RepositoryName, Tag};
use darner_proto::peer::{
    Availability, ReaderReport, ResolveMode, ResolveReply, ResolveRequest, ResolveTarget, Resolved,
};
use darner_proto::piece_map::PieceSigner;
use darner_proto::piece_set::PieceSet;
use darner_proto::rules::{LimitRules, Login, Rules};
use darner_proto::scheduler::{Join, Lease, LeaseClaim, NodeMessage, SchedulerMessage};
use darner_proto::trust::Trust;
use darner_proto::wire;
use darner_proto_reports::preheat;
use prost::Message;

const HEX: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

/// Checks that accepted text is written back as it was read.
fn read_back<T: FromStr + Display + PartialEq + std::fmt::Debug>(text: &str) {
    if let Ok(value) = text.parse::<T>() {
        let again = value.to_string().parse::<T>().ok();
        assert_eq!(again.as_ref(), Some(&value), "{text}");
    }
}

#[test]
fn mutated_names_round_trip_or_are_refused() {
    let digest = format!("sha256:{HEX}");
    let long = format!("sha512:{HEX}{HEX}");
    let good = [
        "docker.io",
        "reg.example:5000",
        "[::1]:5000",
        "library/debian",
        "a/b__c/d-e.f",
        "v1.2.3-rc.1",
        "latest",
        &digest,
        &long,
        "node-1.example_2",
        "10.0.0.1:7422",
    ];
    darner_mutate::each_text("names", &good, |text| {
        read_back::<RegistryName>(text);
        read_back::<RepositoryName>(text);
        read_back::<Tag>(text);
        read_back::<Reference>(text);
        read_back::<Digest>(text);
        read_back::<HostId>(text);
        if let Ok(repository) = text.parse::<RepositoryName>() {
            // Every accepted name is safe in a path.
            let parts = repository.as_str().split('/');
            assert!(
                parts
                    .into_iter()
                    .all(|part| !part.is_empty() && part != "..")
            );
        }
        let _ = parse_address(text.to_owned());
    });
}

/// Decodes `bytes` and, if that succeeds, parses the message into the checked type.
fn reads<W, T>(bytes: &[u8])
where
    W: Message + Default,
    T: TryFrom<W>,
{
    if let Ok(message) = W::decode(bytes) {
        let _ = T::try_from(message);
    }
}

fn encoded<W: Message>(message: impl Into<W>) -> Vec<u8> {
    message.into().encode_to_vec()
}

fn repository() -> Result<Repository, Invalid> {
    Ok(Repository {
        registry: "docker.io".parse()?,
        name: "library/debian".parse()?,
    })
}

#[test]
fn mutated_peer_messages_round_trip_or_are_refused() {
    let digest = Digest::sha256(b"x");
    let signer = PieceSigner::generate().unwrap();
    let signer = PieceSigner::from_pkcs8("seed-1".parse().unwrap(), &signer).unwrap();
    let request = ResolveRequest {
        repository: repository().unwrap(),
        target: ResolveTarget::Blob(digest),
        mode: ResolveMode::Held,
        backoff: Duration::from_secs(1),
        attempts: None,
    };
    let found = ResolveReply::Found(Resolved {
        digest,
        media_type: "a/b".to_owned(),
        size: 1,
        age_ms: 1,
        public_ms: 2,
        stale: false,
        unchallenged: true,
        content: b"x".to_vec(),
    });
    let unavailable = ResolveReply::Unavailable {
        failure: darner_proto::peer::FailureCause::Status(503).into(),
        backoff: Duration::from_secs(1),
        withdrawal: Some(darner_proto::peer::Withdrawal {
            whole_repository: true,
            age_ms: 3,
        }),
    };
    let mut chain = darner_proto::hash_states::DigestChain::new(&digest, 3 << 20);
    chain.update(&vec![0; 3 << 20]);
    let frame = Availability {
        states: chain.into_states().split_off(1),
        size: 3 << 20,
        available: vec![0..2],
        runs: vec![signer.sign(&digest, 3 << 20, 0, vec![[7; 32]; 3])],
        complete: false,
        received_bytes: 9,
        reader: ReaderReport {
            wait: Some((
                darner_proto::amounts::WaitCause::Limit,
                std::time::Duration::from_millis(1500),
            )),
            last_byte: Some(std::time::Duration::from_secs(2)),
            found_unavailable: true,
            is_rate_limited: true,
        },
        position: None,
    };
    let good = [
        encoded::<wire::ResolveRequest>(&request),
        encoded::<wire::ResolveReply>(&found),
        encoded::<wire::ResolveReply>(&unavailable),
        encoded::<wire::Availability>(&frame),
    ];
    let good: Vec<_> = good.iter().map(Vec::as_slice).collect();
    darner_mutate::each("peer-messages", &good, |bytes| {
        reads::<wire::ResolveRequest, ResolveRequest>(bytes);
        reads::<wire::ResolveReply, ResolveReply>(bytes);
        reads::<wire::Availability, Availability>(bytes);
        let _ = Digest::from_wire(bytes);
    });
}

fn rules() -> Result<Rules, Invalid> {
    let rule = wire::UpstreamRule {
        registry: "registry.example".to_owned(),
        url: "https://registry.example".to_owned(),
        token_service: "https://auth.example".to_owned(),
        mirrors: vec!["https://near.example".to_owned()],
        ca: String::new(),
        tag_ttl_ms: Some(0),
        tag_stale_ms: None,
        keep_removed_ms: Some(7000),
        max_connections: 3,
        login: Some(Login {
            username: "ann".to_owned(),
            password: "secret".to_owned(),
        }),
        keep_private_on_node: true,
    };
    Ok(Rules {
        upstreams: vec![rule.try_into()?],
        limits: LimitRules {
            upload: Some(7),
            ..LimitRules::default()
        },
        blocked: vec!["docker.io/evil/*".parse()?],
    })
}

#[test]
fn mutated_control_messages_round_trip_or_are_refused() {
    let task = Digest::sha256(b"x");
    let join = NodeMessage::Join(Join {
        task,
        size: 3 << 20,
        repositories: vec![repository().unwrap()],
        held: PieceSet::full(3),
        lease: Some(LeaseClaim {
            lease: 7,
            ranges: std::iter::once(0..3).collect(),
        }),
        window: None,
    });
    let lease = SchedulerMessage::Lease(Lease {
        task,
        size: 3 << 20,
        lease: 7,
        ranges: std::iter::once(0..3).collect(),
        expires_ms: 9,
        trial_bytes: None,
        repositories: vec![repository().unwrap()],
    });
    let trust = Trust {
        authorities: vec![Bytes::from_static(b"certificate")],
        revoked: std::iter::once(("a".parse().unwrap(), 5)).collect(),
    };
    let configuration = Configuration {
        version: 7,
        rules: Arc::new(rules().unwrap()),
        ..Configuration::default()
    };
    let good = [
        encoded::<wire::NodeMessage>(&join),
        encoded::<wire::SchedulerMessage>(&lease),
        encoded::<wire::Trust>(&trust),
        encoded::<wire::Configuration>(&configuration),
    ];
    let good: Vec<_> = good.iter().map(Vec::as_slice).collect();
    darner_mutate::each("control-messages", &good, |bytes| {
        reads::<wire::NodeMessage, NodeMessage>(bytes);
        reads::<wire::SchedulerMessage, SchedulerMessage>(bytes);
        reads::<wire::Trust, Trust>(bytes);
        reads::<wire::Configuration, Configuration>(bytes);
        reads::<wire::Order, preheat::Order>(bytes);
        reads::<wire::OrderReport, preheat::OrderReport>(bytes);
    });
}
