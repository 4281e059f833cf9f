//! The authority's stored state and its rules: trusted authorities, join tokens, revocations. Pure:
//! no clock, network or storage.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use darner_proto::id::{HostId, Role};
use darner_proto::trust::{MAX_AUTHORITIES, MAX_REVOCATIONS, Trust};
use darner_service_settings::join_token::{JoinToken, TokenHash};
use serde::{Deserialize, Serialize};

use super::issue::SKEW;

/// Join tokens are created by people and their scripts; more than this at once are refused.
pub const MAX_TOKENS: usize = 1000;
/// Largest number of uses of a limited token; each use is stored.
pub const MAX_USES: u32 = 10_000;
/// How many joined processes are listed: more than a cluster has members. Beyond it the oldest
/// entries are dropped.
const MAX_JOINED: usize = 20_000;
/// No certificate is valid for longer than this, in seconds; after it a revocation can be dropped.
const MAX_LIFETIME: u64 = 400 * 24 * 3600;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AuthorityState {
    /// The trusted authorities, oldest first; the last one signs.
    pub authorities: Vec<AuthorityRecord>,
    /// Join tokens by their public number.
    pub tokens: BTreeMap<String, TokenRecord>,
    /// Revocations by node id: certificates issued up to this Unix time in seconds are not trusted.
    pub revoked: BTreeMap<String, u64>,
    /// The revocations that are for one Kubernetes Node: its UID, or `None` if no Node had that
    /// name any more. Any other revocation is for all machines of its name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub revoked_nodes: BTreeMap<String, Option<String>>,
    /// When each process joined with a token made here, by `role/node id`.
    pub joined: BTreeMap<String, u64>,
    /// Whether some process joined that `joined` does not list.
    pub unlisted: bool,
}

/// One authority. `Debug` does not show its key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthorityRecord {
    /// The subject's common name.
    pub name: String,
    /// Creation time, Unix time in seconds.
    pub made: u64,
    /// The self-signed certificate, DER.
    #[serde(with = "hexadecimal")]
    pub certificate: Vec<u8>,
    /// The signing key, PKCS #8; `None` once a newer authority signs.
    #[serde(with = "maybe_hexadecimal")]
    pub key: Option<Vec<u8>>,
    /// The signing key, encrypted. Set instead of `key` in the database if a seal key is
    /// configured.
    #[serde(with = "maybe_hexadecimal", default)]
    pub sealed: Option<Vec<u8>>,
    /// Its certificate signed by the previous authority, DER.
    #[serde(with = "maybe_hexadecimal")]
    pub cross: Option<Vec<u8>>,
    /// When the last certificate it signed expires; `None` while it signs.
    pub retires: Option<u64>,
}

/// A stored join token: the hash of its secret, never the secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenRecord {
    /// SHA-256 of the secret.
    #[serde(with = "hexadecimal")]
    hash: Vec<u8>,
    role: String,
    /// Creation time, Unix time in seconds.
    pub made: u64,
    /// Expiry, Unix time in seconds.
    pub expires: u64,
    /// How many processes may join with it; `None` for any number.
    pub uses: Option<u32>,
    /// The processes that joined with it: node id and hash of the key.
    pub used: BTreeSet<(String, String)>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AuthorityRefusal {
    /// The token is unknown, or its secret is wrong.
    #[error("this join token is unknown; create one with `darner manager token create`")]
    UnknownToken,
    #[error("this join token has expired; create another with `darner manager token create`")]
    Expired,
    /// The token has no uses left.
    #[error("this join token has no uses left; create another with `darner manager token create`")]
    UsedUp,
    /// The token is for another role.
    #[error("this join token is for a {0}")]
    Role(Role),
    #[error("this token is neither a join token, nor the valid token of a {0}'s pod")]
    OtherPod(Role),
    #[error("this pod may join only as {0}; leave [node] id as the chart sets it")]
    OtherId(String),
    /// The certificate to renew was revoked.
    #[error("this certificate was revoked; join again with a new token")]
    Revoked,
    /// The node's certificates were revoked after this token was made.
    #[error(
        "the certificates of this node were revoked after its join token was created; create another with `darner manager token create`"
    )]
    NodeRevoked,
    /// The pod runs on the Kubernetes Node that was revoked.
    #[error(
        "this pod's Node was revoked; to admit it again, delete the Node and restart its kubelet"
    )]
    KubernetesNodeRevoked,
    /// Another process has joined with this role and node id.
    #[error(
        "another process has joined with this role and [node] id since this token was created: give this one another id, or create another token for it with `darner manager token create`"
    )]
    IdTaken,
    /// This manager does not issue certificates.
    #[error("this manager issues no certificates: they come from files ([identity] certificate)")]
    NotIssuing,
    /// No process of that node id is known to have joined.
    #[error("no process of the id {0} has ever joined this cluster: nothing is revoked")]
    NeverJoined(HostId),
    /// The limit of this kind of entry is reached.
    #[error("there are {0} already, which is the maximum")]
    Full(usize),
}

/// A join token as shown in lists.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinTokenSummary {
    /// The public number.
    pub number: String,
    pub role: String,
    /// Expiry, Unix time in seconds.
    pub expires: u64,
    /// How many processes may join with it; `None` for any number.
    pub uses: Option<u32>,
    /// How many processes have joined with it.
    pub used: usize,
}

impl AuthorityState {
    /// Stores a join token.
    ///
    /// # Errors
    /// The limit is reached.
    pub fn add_token(
        &mut self,
        token: &JoinToken,
        uses: Option<u32>,
        now: u64,
        expires: u64,
    ) -> Result<(), AuthorityRefusal> {
        if self.tokens.len() >= MAX_TOKENS {
            return Err(AuthorityRefusal::Full(MAX_TOKENS));
        }
        let record = TokenRecord {
            hash: token.hash().0.to_vec(),
            role: token.role().to_string(),
            made: now,
            expires,
            uses: uses.map(|uses| uses.min(MAX_USES)),
            used: BTreeSet::new(),
        };
        self.tokens.insert(token.number().to_owned(), record);
        Ok(())
    }

    /// Lets node `id` with its `key` (a hash) join with `token`. A process that retries with the
    /// same key has missed the response, and does not use the token up.
    ///
    /// # Errors
    /// The token is not valid for this process.
    pub fn redeem(
        &mut self,
        now: u64,
        token: &JoinToken,
        id: &HostId,
        role: Role,
        key: &str,
    ) -> Result<(), AuthorityRefusal> {
        let record = self.tokens.get_mut(token.number());
        let record = record.ok_or(AuthorityRefusal::UnknownToken)?;
        let hash = record.hash().ok_or(AuthorityRefusal::UnknownToken)?;
        if !hash.matches(&token.hash()) {
            return Err(AuthorityRefusal::UnknownToken);
        }
        // The role in the token's text is not trusted; the stored one decides.
        if record.role != role.to_string() {
            return Err(AuthorityRefusal::Role(token.role()));
        }
        if record.expires <= now {
            return Err(AuthorityRefusal::Expired);
        }
        // Equal times are allowed: an operator may revoke and make the new token within one second.
        let revoked = self.revoked.get(id.as_str());
        if revoked.is_some_and(|revoked| *revoked > record.made) {
            return Err(AuthorityRefusal::NodeRevoked);
        }
        let user = (id.to_string(), key.to_owned());
        if record.used.contains(&user) {
            return Ok(());
        }
        if record
            .uses
            .is_some_and(|uses| record.used.len() >= uses as usize)
        {
            return Err(AuthorityRefusal::UsedUp);
        }
        // Otherwise the holder of a token could take over the id of any node that is down.
        let name = format!("{role}/{id}");
        // A time in the future is from a clock that has since been corrected. A node that joined
        // then needs another certificate, and a token that was made then is older than any join
        // since.
        let is_future = |time: u64| time > now.saturating_add(SKEW);
        let joined = self.joined.get(&name).filter(|joined| !is_future(**joined));
        if joined.is_some_and(|joined| *joined >= record.made || is_future(record.made)) {
            return Err(AuthorityRefusal::IdTaken);
        }
        if record.uses.is_some() {
            record.used.insert(user);
        }
        self.note_joined(now, name);
        Ok(())
    }

    /// Lets node `id` join with a standing token, or with that of its pod. `node_uid` is that of
    /// the pod's Node, which must still exist.
    ///
    /// # Errors
    /// Its certificates were revoked. The age of a standing token is not known, so it takes a new
    /// one-time token to join again.
    pub fn admit(&mut self, id: &HostId, node_uid: Option<&str>) -> Result<(), AuthorityRefusal> {
        let revoked_node = self.revoked_nodes.get(id.as_str());
        if self.revoked.contains_key(id.as_str()) {
            let Some((node_uid, revoked_uid)) = node_uid.zip(revoked_node) else {
                return Err(AuthorityRefusal::NodeRevoked);
            };
            if revoked_uid.as_deref() == Some(node_uid) {
                return Err(AuthorityRefusal::KubernetesNodeRevoked);
            }
        }
        // Not listed one by one: whole clusters join at once with a standing token, and each entry
        // would rewrite the document.
        self.unlisted = true;
        Ok(())
    }

    fn note_joined(&mut self, now: u64, name: String) {
        self.joined.insert(name, now);
        if self.joined.len() > MAX_JOINED {
            self.unlisted = true;
            let earliest = self.joined.iter().min_by_key(|(_, joined)| **joined);
            let earliest = earliest.map(|(name, _)| name.clone());
            earliest.map(|name| self.joined.remove(&name));
        }
    }

    /// The stored hash of a token's secret.
    pub fn token_hash(&self, number: &str) -> Option<TokenHash> {
        self.tokens.get(number)?.hash()
    }

    pub fn tokens(&self) -> Vec<JoinTokenSummary> {
        let tokens = self.tokens.iter().map(|(number, record)| JoinTokenSummary {
            number: number.clone(),
            role: record.role.clone(),
            expires: record.expires,
            uses: record.uses,
            used: record.used.len(),
        });
        tokens.collect()
    }

    /// Revokes all certificates of `id` issued up to `now`.
    ///
    /// # Errors
    /// The limit is reached.
    pub fn revoke(&mut self, now: u64, id: &HostId) -> Result<(), AuthorityRefusal> {
        if self.revoked.len() >= MAX_REVOCATIONS && !self.revoked.contains_key(id.as_str()) {
            return Err(AuthorityRefusal::Full(MAX_REVOCATIONS));
        }
        let until = self.revoked.entry(id.to_string()).or_default();
        *until = (*until).max(now);
        self.revoked_nodes.remove(id.as_str());
        self.joined.retain(|name, _| !belongs_to(name, id));
        Ok(())
    }

    /// Lets later Nodes join under the revoked `id`. `node_uid` is that of the Node which has the
    /// name now.
    pub fn limit_revocation(&mut self, id: &HostId, node_uid: Option<String>) {
        self.revoked_nodes.insert(id.to_string(), node_uid);
    }

    /// Whether a process of this id is known to have joined, even if it was revoked since.
    pub fn knows(&self, id: &HostId) -> bool {
        self.revoked.contains_key(id.as_str())
            || self.joined.keys().any(|name| belongs_to(name, id))
    }

    /// The authority that signs new certificates.
    pub fn signing(&self) -> Option<&AuthorityRecord> {
        self.authorities.last()
    }

    /// Makes `new` the signing authority. The previous one stays trusted until its last
    /// certificate, which may have been signed just now, expires; its key is deleted.
    ///
    /// # Errors
    /// Too many rotations within the lifetime of a certificate.
    pub fn rotate(
        &mut self,
        now: u64,
        lifetime: Duration,
        new: AuthorityRecord,
    ) -> Result<(), AuthorityRefusal> {
        if self.authorities.len() >= MAX_AUTHORITIES {
            return Err(AuthorityRefusal::Full(MAX_AUTHORITIES));
        }
        if let Some(old) = self.authorities.last_mut() {
            old.key = None;
            old.retires = Some(now + lifetime.as_secs() + 1);
        }
        self.authorities.push(new);
        Ok(())
    }

    /// Drops expired tokens, authorities and revocations.
    pub fn prune(&mut self, now: u64) {
        self.tokens.retain(|_, token| token.expires > now);
        self.authorities
            .retain(|authority| authority.retires.is_none_or(|retires| retires > now));
        self.revoked.retain(|_, until| *until + MAX_LIFETIME > now);
        self.revoked_nodes
            .retain(|id, _| self.revoked.contains_key(id));
    }

    /// The cross-signed certificates that lead from each older trusted authority to the signing
    /// one; they are sent along with every certificate.
    pub fn cross_certificates(&self) -> impl Iterator<Item = &Vec<u8>> {
        // The oldest authority's own cross-signature comes from one that is no longer trusted.
        let newer = self.authorities.iter().skip(1).rev();
        newer.filter_map(|authority| authority.cross.as_ref())
    }

    /// The trust information for members.
    pub fn trust(&self) -> Trust {
        let authorities = self.authorities.iter();
        let revoked = self.revoked.iter();
        Trust {
            authorities: authorities
                .map(|authority| authority.certificate.clone().into())
                .collect(),
            revoked: revoked
                .filter_map(|(id, until)| Some((id.parse().ok()?, *until)))
                .collect(),
        }
    }
}

/// Whether `name`, a key of [`AuthorityState::joined`], belongs to `id` in any role.
fn belongs_to(name: &str, id: &HostId) -> bool {
    let parts = name.split_once('/');
    parts.is_some_and(|(_, of)| of == id.as_str())
}

impl TokenRecord {
    fn hash(&self) -> Option<TokenHash> {
        let bytes = self.hash.as_slice().try_into().ok()?;
        Some(TokenHash(bytes))
    }
}

impl std::fmt::Debug for AuthorityRecord {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AuthorityRecord")
            .field("name", &self.name)
            .field("retires", &self.retires)
            .finish_non_exhaustive()
    }
}

/// Serializes bytes as hexadecimal digits.
pub(super) mod hexadecimal {
    use serde::{Deserialize as _, Deserializer, Serializer, de::Error as _};

    pub(super) fn serialize<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&hex::encode(bytes))
    }

    pub(super) fn deserialize<'d, D: Deserializer<'d>>(from: D) -> Result<Vec<u8>, D::Error> {
        let text = String::deserialize(from)?;
        hex::decode(&text).map_err(|_| D::Error::custom("not hexadecimal digits"))
    }
}

mod maybe_hexadecimal {
    use serde::{Deserialize as _, Deserializer, Serializer, de::Error as _};

    #[allow(clippy::ref_option, reason = "serde's own form")]
    pub(super) fn serialize<S: Serializer>(
        bytes: &Option<Vec<u8>>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        match bytes {
            Some(bytes) => super::hexadecimal::serialize(bytes, to),
            None => to.serialize_none(),
        }
    }

    pub(super) fn deserialize<'d, D: Deserializer<'d>>(
        from: D,
    ) -> Result<Option<Vec<u8>>, D::Error> {
        let Some(text) = Option::<String>::deserialize(from)? else {
            return Ok(None);
        };
        let bytes = hex::decode(&text).ok();
        bytes
            .map(Some)
            .ok_or_else(|| D::Error::custom("not hexadecimal digits"))
    }
}
