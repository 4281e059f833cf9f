//! Members of a cluster without servers lie, claim the table and flood; honest members are
//! unaffected.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use darner_e2e::clients::http::TestClient;
use darner_e2e::cluster::{TestCluster, members, seeds};
use darner_e2e::darner::Darner;
use darner_e2e::peers::test_member::{Port, TestMember};
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::scene::{self, Scene};
use darner_e2e::wait;
use darner_e2e::wait::check_time;
use darner_proto::digest::Digest;
use darner_proto::gossip::{self, Member, MemberDetails};
use darner_proto::id::Role;
use darner_proto::name::Repository;
use darner_proto::peer::{MAX_BACKOFF, PATH_PREFIX, ResolveMode, ResolveRequest, ResolveTarget};
use darner_proto::scheduler::NodeMessage;
use darner_proto::wire;
use darner_service_gossip::members::rank;
use http::{Request, header};
use prost::Message as _;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// The time limit for a pull despite a lying member: mirrors soon back off from a peer that sends
/// nothing.
const PULL_LIMIT: Duration = Duration::from_secs(30);
const FLOOD_TIME: Duration = Duration::from_secs(6);
/// Connections that flood at once.
const FLOOD_CONNECTIONS: usize = 4;
/// How much a member's memory may grow during a flood.
const MAX_MEMORY_GROWTH: u64 = 96 << 20;

fn packet(from: &Member, updates: &[(&Member, wire::GossipState)]) -> Result<Bytes> {
    let head = wire::GossipHead {
        from: Some(from.into()),
        to: Some(from.into()),
        kind: wire::GossipKind::Gossip.into(),
        ..wire::GossipHead::default()
    };
    let mut packet = head.encode_length_delimited_to_vec();
    packet.extend(u16::try_from(updates.len())?.to_be_bytes());
    for (member, state) in updates {
        let update = wire::GossipUpdate {
            member: Some((*member).into()),
            incarnation: 0,
            state: (*state).into(),
        };
        packet.extend(update.encode_length_delimited_to_vec());
    }
    Ok(packet.into())
}

async fn send(guest: &TestMember, to: &Darner, packet: Bytes) -> Result<u16> {
    let request = Request::post(gossip::PATH).header(header::HOST, "member");
    let port = Port::of(to, "pieces")?;
    Ok(guest.send_request(&port, request.body(packet)?).await?.0)
}

async fn metric_value(member: &Darner, metric: &str) -> Result<f64> {
    member.metrics().await?.require(metric)
}

/// Finds a name that outranks all members as keeper of the table of holders.
fn top_ranked_name(members: &[Darner]) -> Result<String> {
    let mut best = 0;
    for member in members {
        best = best.max(rank(&member.name().parse()?));
    }
    for number in 0..10_000 {
        let name = format!("liar-{number}");
        if rank(&name.parse()?) > best {
            return Ok(name);
        }
    }
    anyhow::bail!("no such name")
}

async fn fetch_members(guest: &TestMember, member: &Darner) -> Result<Vec<Member>> {
    let request = Request::get(gossip::PATH).header(header::HOST, "member");
    let port = Port::of(member, "pieces")?;
    let (_, body) = guest
        .send_request(&port, request.body(Bytes::new())?)
        .await?;
    Ok(gossip::members(wire::GossipMembers::decode(body)?)?)
}

fn memory(process: &Darner) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", process.id()))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|line| line.trim().strip_suffix(" kB"));
    let kib: u64 = kib.context("no VmRSS")?.trim().parse()?;
    Ok(kib << 10)
}

async fn flood(guest: &TestMember, members: &[Darner], seed: usize) -> Result<()> {
    let until = Instant::now() + FLOOD_TIME;
    let mut number = seed as u64;
    while Instant::now() < until {
        let member = &members[seed % members.len()];
        // The session is eventually closed, and reconnects.
        let session = guest.open_session(&Port::of(member, "scheduler")?).await;
        if let Ok(session) = session {
            for _ in 0..2000 {
                number += FLOOD_CONNECTIONS as u64;
                let key = Digest::sha256(&number.to_be_bytes());
                let request = number;
                if session
                    .send(NodeMessage::Find {
                        request,
                        key,
                        wanted: darner_proto::scheduler::WantedNodes::Holders,
                    })
                    .await
                    .is_err()
                {
                    break;
                }
            }
        }
        let garbage = Bytes::from(vec![7; 4000]);
        let _ = send(guest, member, garbage).await;
        let _ = fetch_members(guest, member).await;
    }
    ensure!(
        number > seed as u64,
        "no session was opened, so nothing was flooded"
    );
    Ok(())
}

async fn guests(scene: &Scene) -> Result<Vec<TestMember>> {
    let key = members::key(scene)?;
    let mut guests = Vec::new();
    for number in 0..FLOOD_CONNECTIONS {
        guests.push(TestMember::by_key(scene, &key, &format!("flood-{number}")).await?);
    }
    Ok(guests)
}

#[test]
fn a_member_that_fakes_registry_responses_blocks_no_pull() {
    if !darner_mock::is_isolated() {
        return;
    }
    scene::run("hostile_quiet", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let members = members::start(scene, &upstream, 3).await?;
        let liar = TestMember::by_key(scene, &members::key(scene)?, "liar").await?;
        let image = &upstream.images.tiny;
        let resolve = ResolveRequest {
            repository: Repository {
                registry: NAME.parse()?,
                name: image.repository.parse()?,
            },
            target: ResolveTarget::Manifest(image.tag.parse()?),
            mode: ResolveMode::Held,
            backoff: MAX_BACKOFF,
            attempts: None,
        };
        let resolve = Bytes::from(wire::ResolveRequest::from(&resolve).encode_to_vec());
        for member in &members {
            let path = format!("{PATH_PREFIX}/resolve");
            let request = Request::post(path).header(header::HOST, "member");
            let port = Port::of(member, "pieces")?;
            let (status, _) = liar
                .send_request(&port, request.body(resolve.clone())?)
                .await?;
            ensure!(status == 200, "{status}");
        }
        members::pull_everywhere(&members, image).await
    });
}

mod timed {
    use super::*;

    #[test]
    fn a_member_that_lies_about_its_content_blocks_no_pull() {
        scene::run("hostile_holdings", async |scene| {
            let mut upstream = TestUpstream::start(scene).await?;
            let image = upstream.images.middle.clone();
            let members = members::start(scene, &upstream, 3).await?;
            let liar = TestMember::by_key(scene, &members::key(scene)?, "liar").await?;
            let keys: Vec<_> = image.manifests.iter().chain(&image.blobs).collect();
            let keys: Vec<_> = keys.into_iter().map(|blob| blob.digest).collect();
            // Dropping this ends the sessions.
            let mut sessions = JoinSet::new();
            for member in &members {
                let session = liar.open_session(&Port::of(member, "scheduler")?).await?;
                let all = NodeMessage::Inventory {
                    keys: keys.clone(),
                    listed: true,
                };
                session.send(all).await?;
                sessions.spawn(session.ignore());
            }
            let started = Instant::now();
            members::pull_everywhere(&members, &image).await?;
            check_time(started.elapsed(), PULL_LIMIT)?;
            let ratio = upstream.request_log().ratio(&image);
            ensure!(
                ratio <= 1.01,
                "{ratio}:\n{}",
                upstream.request_log().describe()
            );
            // The liar still claims the blobs, beside their real holders.
            upstream.off();
            let late = members::join(scene, &upstream, "member-4", Some(&members[0])).await?;
            TestClient::new(&late, NAME)?.pull(&image).await?;
            Ok(())
        });
    }

    #[test]
    fn a_member_that_claims_the_table_and_impersonates_members_changes_nothing() {
        scene::run("hostile_claims", async |scene| {
            let upstream = TestUpstream::start(scene).await?;
            let members = members::start(scene, &upstream, 3).await?;
            let name = top_ranked_name(&members)?;
            let liar = TestMember::by_key(scene, &members::key(scene)?, &name).await?;
            let record = |id: &str, port: u16| {
                anyhow::Ok(Member {
                    id: id.parse()?,
                    generation: 1,
                    details: Some(MemberDetails {
                        address: format!("127.0.0.1:{port}"),
                        scheduler_port: port,
                        role: Role::Mirror,
                        labels: std::collections::BTreeMap::new(),
                    }),
                })
            };
            // A record in another member's name is ignored.
            let other = record("member-2", 9)?;
            let forged_down = packet(&other, &[(&other, wire::GossipState::Down)])?;
            for member in &members {
                send(&liar, member, forged_down.clone()).await?;
                let refused = metric_value(member, "darner_gossip_refused_packets").await?;
                ensure!(
                    refused > 0.0,
                    "{} accepted the forged record",
                    member.name()
                );
            }
            // In its own name it claims the table at an unreachable address, and declares all other
            // members dead.
            let own_record = record(&name, 9)?;
            let mut updates = vec![(own_record.clone(), wire::GossipState::Alive)];
            for member in fetch_members(&liar, &members[0]).await? {
                updates.push((member, wire::GossipState::Down));
            }
            let updates: Vec<_> = updates
                .iter()
                .map(|(member, state)| (member, *state))
                .collect();
            let claim = packet(&own_record, &updates)?;
            for member in &members {
                send(&liar, member, claim.clone()).await?;
            }
            let image = &upstream.images.middle;
            let started = Instant::now();
            members::pull_everywhere(&members, image).await?;
            check_time(started.elapsed(), PULL_LIMIT)?;
            let ratio = upstream.request_log().ratio(image);
            ensure!(
                ratio <= 1.01,
                "{ratio}:\n{}",
                upstream.request_log().describe()
            );
            // The unreachable member is soon removed, and the rest stay.
            members::settled(&members.iter().collect::<Vec<_>>()).await
        });
    }

    #[test]
    fn floods_of_lookups_and_packets_block_no_pull() {
        scene::run("hostile_flood", async |scene| {
            let upstream = TestUpstream::start(scene).await?;
            let members = members::start(scene, &upstream, 3).await?;
            let image = &upstream.images.middle;
            members::pull_everywhere(&members, &upstream.images.tiny).await?;
            let before = members.iter().map(memory).collect::<Result<Vec<_>>>()?;
            let guests = guests(scene).await?;
            let floods = guests.iter().enumerate();
            let floods = floods.map(|(seed, guest)| flood(guest, &members, seed));
            let floods = futures_util::future::try_join_all(floods);
            let pulls = async {
                let started = Instant::now();
                members::pull_everywhere(&members, image).await?;
                check_time(started.elapsed(), PULL_LIMIT)?;
                Ok(())
            };
            tokio::try_join!(floods, pulls)?;
            drop(guests);
            let ratio = upstream.request_log().ratio(image);
            ensure!(
                ratio <= 1.01,
                "{ratio}:\n{}",
                upstream.request_log().describe()
            );
            let mut refused = 0.0;
            for (member, before) in members.iter().zip(before) {
                refused += metric_value(member, "darner_gossip_refused_packets").await?;
                let growth = memory(member)?.saturating_sub(before);
                // The pull's own memory use is bounded elsewhere, and is well below this limit.
                ensure!(
                    growth < MAX_MEMORY_GROWTH,
                    "{} took {growth} bytes",
                    member.name()
                );
            }
            ensure!(
                refused > 0.0,
                "no invalid packet was refused, so this test proves nothing"
            );
            wait::until("a session to be closed for flooding", async || {
                let mut closed = 0.0;
                for member in &members {
                    let metrics = member.metrics().await.ok()?;
                    let reason = "reason=\"flooding\"";
                    closed += metrics.sum("darner_scheduler_sessions_closed_total", reason);
                }
                (closed > 0.0).then_some(())
            })
            .await?;
            members::settled(&members.iter().collect::<Vec<_>>()).await
        });
    }
}

/// Over HTTP/2 a member could hold an upload slot for ever, by never opening its window.
#[test]
fn http2_serves_availability_streams_and_no_pieces() {
    scene::run("members_http2", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(0).mirrors(1)).await?;
        let image = &upstream.images.tiny;
        cluster.pull_everywhere(image).await?;
        let member = TestMember::join(scene, &cluster.manager, Role::Mirror, "guest").await?;
        let port = Port::of(&cluster.mirrors[0], "pieces")?;
        let task = format!("{PATH_PREFIX}/tasks/{}", image.largest()?.digest);
        for (path, expected) in [("availability", 200), ("pieces?want=0-0", 505)] {
            let path = format!("{task}/{path}");
            let status = member.status_over_http2(&port, &path).await?;
            ensure!(status == expected, "{path}: {status}");
        }
        Ok(())
    });
}
