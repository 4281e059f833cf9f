use darner_proto::id::{HostId, Role};
use darner_service::clock::now_seconds;
use darner_service_identity::issued::IssuedChain;
use darner_service_identity::request;
use darner_service_settings::Settings;
use darner_service_settings::config::{self, Flag, Sources};
use darner_service_settings::join_token::JoinToken;

use crate::authority::{Authority, AuthorityRefusal, ClusterAuthorityError};
use crate::database::ManagerDatabase;
use crate::database::testing::TestDatabase;

pub fn in_an_hour() -> u64 {
    now_seconds() + 3600
}

pub fn settings(more: &[&str]) -> Settings {
    let flags = ["data_dir=/nowhere", "node.id=manager"];
    let flags = flags.iter().chain(more);
    let sources = Sources {
        flags: flags.map(|flag| Flag::set(flag)).collect(),
        ..Sources::default()
    };
    config::load(config::ProcessCommand::Manager, &sources).unwrap()
}

pub async fn opened(test_db: &TestDatabase) -> Authority {
    open_authority(test_db.open().await).await
}

/// Opens the authority over a database.
pub async fn open_authority(database: ManagerDatabase) -> Authority {
    Authority::open(database, &settings(&[])).await.unwrap()
}

/// Admits a mirror that never registers afterwards.
pub async fn admit(authority: &Authority, name: &str) {
    let token = authority.create_token_until(Role::Mirror, None, in_an_hour(), "test");
    join(authority, &token.await.unwrap(), name).await.unwrap();
}

pub fn id(name: &str) -> HostId {
    name.parse().unwrap()
}

/// Joins with a new key.
pub async fn join(
    authority: &Authority,
    token: &JoinToken,
    name: &str,
) -> Result<IssuedChain, AuthorityRefusal> {
    let (_, request) = request().unwrap();
    join_with(authority, token, name, &request).await
}

pub async fn join_with(
    authority: &Authority,
    token: &JoinToken,
    name: &str,
    request: &[u8],
) -> Result<IssuedChain, AuthorityRefusal> {
    let id = id(name);
    match authority.join(token, &id, token.role(), request).await {
        Ok(issued) => Ok(issued),
        Err(ClusterAuthorityError::Refused(refusal)) => Err(refusal),
        Err(other) => panic!("{other:?}"),
    }
}
