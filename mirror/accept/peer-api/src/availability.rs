//! The parent's side of an availability stream: tells a child which pieces this node has as they
//! arrive.

mod complete_content;

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::{Path, RawQuery, State};
use axum::http::HeaderMap;
use axum::response::Response;
use darner_mirror_download::shared::{SharedDownload, SharedDownloadPhase};
use darner_mirror_download::{OpenedContent, PiecePlace};
use darner_mirror_name_lookup::names::{Asker, LookupAnswer, background_budget};
use darner_mirror_peer_client::peers::encode_frame;
use darner_mirror_piece_planner::uploads::{Holding, UploadChildId};
use darner_proto::digest::Digest;
use darner_proto::file::{ContentOrigin, FILE_URL, FILE_VALIDATOR, FileLocation, Validator};
use darner_proto::geometry::MAX_SIZE;
use darner_proto::id::{Role, TaskId};
use darner_proto::invalid::Invalid;
use darner_proto::name::Repository;
use darner_proto::peer::{
    Availability, CHILD, ENDS_IN, KNOWN_HASHES, Priority, ResolveTarget, SIGN, WINDOW,
};
use darner_proto::piece_map::PieceRun;
use darner_proto::piece_set::PieceSet;
use darner_proto::timeouts;
use darner_service::beat;
use futures_util::future::OptionFuture;
use futures_util::{StreamExt as _, stream};
use tokio::sync::watch;

use crate::upload_queue::ContentFollower;
use crate::{PeerServerState, PieceRefusal, ProvedTask, child};

/// Signed runs in one frame, and their hashes. Both together stay below the longest frame.
const RUNS_PER_FRAME: usize = 1024;
const HASHES_PER_FRAME: usize = 16 << 10;
/// Runs of states in one frame: up to 80 KiB, and about 1 ms of work for the child.
pub(crate) const STATE_RUNS_PER_FRAME: usize = 32;

/// How many of `runs`, from the front, go into one frame. The first always does.
pub(crate) fn runs_in_frame(runs: &[PieceRun]) -> usize {
    let mut hashes = 0;
    let fitting = runs.iter().take(RUNS_PER_FRAME).take_while(|run| {
        hashes += run.hashes.len();
        hashes <= HASHES_PER_FRAME
    });
    fitting.count().max(1).min(runs.len())
}

/// The child that opens a stream.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Subscriber {
    pub(crate) id: UploadChildId,
    /// Whether a client waits there for all of the content.
    pub(crate) is_awaited: bool,
    is_window: bool,
    /// See [`KNOWN_HASHES`].
    wants_known_hashes: bool,
    /// The task that it may read.
    task: TaskId,
}

impl Subscriber {
    pub(crate) fn of(headers: &HeaderMap, task: TaskId) -> Self {
        Self {
            task,
            id: child(headers),
            is_awaited: Priority::of(|name| headers.contains_key(name)).is_awaited(),
            is_window: headers.contains_key(WINDOW),
            wants_known_hashes: headers.contains_key(KNOWN_HASHES),
        }
    }
}

pub(crate) async fn follow(
    State(serving): State<PeerServerState>,
    Path(digest): Path<String>,
    RawQuery(query): RawQuery,
    proved: Option<Extension<ProvedTask>>,
    headers: HeaderMap,
) -> Result<Response, PieceRefusal> {
    let digest = Digest::parse_key(&digest)?;
    let query = query.unwrap_or_default();
    let child = Subscriber::of(&headers, ProvedTask::or_public(proved, digest));
    if headers.contains_key(SIGN) && serving.role == Role::Seed {
        return fetch_and_sign(&serving, digest, &query, &headers).await;
    }
    let ends_in = serving.store.ttl(&digest).map(|ttl| ttl.left());
    let Some(file) = located(&headers)?.map(Arc::new) else {
        let found = public(&serving, &digest, &query);
        let mut response = follow_or_start(&serving, &digest, child, found).await?;
        if let Some(left) = ends_in {
            let left = u64::try_from(left.as_millis()).unwrap_or(u64::MAX);
            response.headers_mut().insert(ENDS_IN, left.into());
        }
        return Ok(response);
    };
    if let Some(running) = serving.downloads.running(&digest)
        && serving.files.vet(&digest, running.geometry.size(), &file)
    {
        serving
            .downloads
            .supply(&digest, ContentOrigin::File(file.clone()))
            .await;
    }
    let found = async { vetted(&serving, &digest, &query, file) };
    follow_or_start(&serving, &digest, child, found).await
}

/// The child holds the content, so it gets no frame.
async fn fetch_and_sign(
    serving: &PeerServerState,
    digest: Digest,
    query: &str,
    headers: &HeaderMap,
) -> Result<Response, PieceRefusal> {
    serving.check_not_blocked(&digest)?;
    if serving.store.size_of(&digest).is_none() {
        let holder = headers
            .get(CHILD)
            .and_then(|id| id.to_str().ok())
            .unwrap_or_default()
            .parse()?;
        let (size, origin) = public(serving, &digest, query).await?;
        serving
            .downloads
            .fetch_and_sign(digest, size, origin, holder)
            .await;
    }
    Ok(Response::default())
}

/// Looks up a public blob, which a seed downloads on behalf of the child.
async fn public(
    serving: &PeerServerState,
    digest: &Digest,
    query: &str,
) -> Result<(u64, ContentOrigin), PieceRefusal> {
    let (size, repository) = parse_query(query)?;
    serving.check_repository(&repository)?;
    let (target, budget) = (ResolveTarget::Blob(*digest), background_budget());
    let blob = serving
        .resolver
        .look_up(&repository, &target, Asker::Client, &budget);
    let found = match blob.await {
        LookupAnswer::Found(found) => Some(found),
        LookupAnswer::Unavailable(_) => serving.resolver.held(&repository, &target).await,
        LookupAnswer::Refused(_) | LookupAnswer::Removed(_) => None,
    };
    let found = found.ok_or(PieceRefusal::NotHeld)?;
    if found.size != size {
        return Err(Invalid::new("size", "is not the content's").into());
    }
    Ok((size, repository.into()))
}

/// Checks that a seed may read a child's file by its own routes.
fn vetted(
    serving: &PeerServerState,
    digest: &Digest,
    query: &str,
    file: Arc<FileLocation>,
) -> Result<(u64, ContentOrigin), PieceRefusal> {
    let size = parse_size(query)?;
    if !serving.files.vet(digest, size, &file) {
        tracing::warn!(task = %digest, %file, "refusing to read a file for another node: this node's routes do not allow it, or differ");
        return Err(PieceRefusal::NotHeld);
    }
    Ok((size, ContentOrigin::File(file)))
}

/// Streams what there is of `digest`. A seed that has nothing starts a download with the size and
/// source from `found`.
async fn follow_or_start(
    serving: &PeerServerState,
    digest: &Digest,
    child: Subscriber,
    found: impl Future<Output = Result<(u64, ContentOrigin), PieceRefusal>>,
) -> Result<Response, PieceRefusal> {
    serving.check_not_blocked(digest)?;
    serving.downloads.join_trace(digest);
    if let Some(content) = serving.store.get(digest) {
        let may_hash = !child.wants_known_hashes || serving.role == Role::Seed;
        return Ok(Response::new(complete_content::frames(
            serving, content, may_hash,
        )));
    }
    let running = match serving.downloads.offered(digest, &child.task) {
        Some(running) => running,
        None if serving.role != Role::Seed => return Err(PieceRefusal::NotHeld),
        None => {
            let (size, supply) = found.await?;
            PiecePlace::File(begin(serving, digest, size, supply).await?)
        }
    };
    let held = running.offered();
    let stream = AvailabilityStream {
        watch: serving.upload_queue.watch(
            child.id,
            child.is_window,
            holding(serving, &running, &held),
        ),
        serving: serving.clone(),
        changes: running.progress().watch(),
        states: running.watch_states(),
        announced: PieceSet::empty(held.pieces()),
        place: running,
        child,
        told_of_slow_client: false,
        sent_states: 0,
        ended: false,
    };
    stream.report_child_count(0);
    let frames = stream::unfold(Some(stream), |stream| async move {
        let mut stream = stream?;
        Some(match stream.next().await {
            Some(frame) => (stream::iter([Ok(frame)]).left_stream(), Some(stream)),
            None => (
                stream.stored_frames()?.into_data_stream().right_stream(),
                None,
            ),
        })
    });
    Ok(Response::new(Body::from_stream(frames.flatten())))
}

async fn begin(
    serving: &PeerServerState,
    digest: &Digest,
    size: u64,
    supply: ContentOrigin,
) -> Result<Arc<SharedDownload>, PieceRefusal> {
    match serving
        .downloads
        .find_or_start(digest, size, vec![supply], None)
        .await
    {
        Ok(OpenedContent::Arriving(_)) => {
            let running = serving.downloads.running(digest);
            let running = running.ok_or(PieceRefusal::NotHeld)?;
            running.keep_only_for_children();
            Ok(running)
        }
        _ => Err(PieceRefusal::NotHeld),
    }
}

/// The URL and version of the file, from the child's headers.
fn located(headers: &HeaderMap) -> Result<Option<FileLocation>, Invalid> {
    let text = |name: &'static str| match headers.get(name) {
        Some(value) => {
            let text = value.to_str();
            text.map(Some)
                .map_err(|_| Invalid::new(name, "is not plain text"))
        }
        None => Ok(None),
    };
    let validator: Option<Validator> = text(FILE_VALIDATOR)?.map(str::parse).transpose()?;
    Ok(text(FILE_URL)?.map(|url| FileLocation {
        url: url.to_owned(),
        validator,
    }))
}

pub fn value(query: &str, name: &'static str) -> Result<String, Invalid> {
    let mut pairs = url::form_urlencoded::parse(query.as_bytes());
    let found = pairs.find(|(key, _)| key == name);
    let found = found.map(|(_, value)| value.into_owned());
    found.ok_or_else(|| Invalid::new(name, "is missing"))
}

pub fn parse_size(query: &str) -> Result<u64, Invalid> {
    let size = value(query, "size")?.parse().ok();
    size.filter(|size| *size <= MAX_SIZE)
        .ok_or_else(|| Invalid::new("size", "is not a valid size"))
}

pub(crate) fn parse_query(query: &str) -> Result<(u64, Repository), Invalid> {
    let repository = Repository {
        registry: value(query, "registry")?.parse()?,
        name: value(query, "repository")?.parse()?,
    };
    Ok((parse_size(query)?, repository))
}

fn holding<'a>(serving: &PeerServerState, place: &PiecePlace, held: &'a PieceSet) -> Holding<'a> {
    Holding {
        task: place.progress().digest,
        geometry: place.progress().geometry,
        held,
        source: place.is_source(serving.role),
    }
}

/// An availability stream: one child's view of a download.
struct AvailabilityStream {
    serving: PeerServerState,
    place: PiecePlace,
    watch: ContentFollower,
    changes: watch::Receiver<u64>,
    states: Option<watch::Receiver<()>>,
    announced: PieceSet,
    /// How many runs of states the child has been sent.
    sent_states: usize,
    child: Subscriber,
    told_of_slow_client: bool,
    ended: bool,
}

enum StreamUpdate {
    Frame(Bytes),
    /// The download has no more to say.
    End,
    /// There is nothing to send until a piece arrives, or for this long.
    Nothing {
        withheld: Option<Duration>,
    },
}

impl Drop for AvailabilityStream {
    fn drop(&mut self) {
        self.report_child_count(1);
    }
}

impl AvailabilityStream {
    /// A read follows its children more closely while it has some; `leaving` of them are about to
    /// disconnect.
    fn report_child_count(&self, leaving: u32) {
        let children = self.watch.children().saturating_sub(leaving);
        self.serving.downloads.followed(
            &self.place.progress().digest,
            &self.child.task,
            children > 0,
        );
    }

    /// Waits for new pieces, for one second at most.
    async fn next(&mut self) -> Option<Bytes> {
        if self.ended {
            return None;
        }
        if self.child.is_awaited {
            self.serving.downloads.wanted(&self.place.progress().digest);
        }
        // On a beat, the heartbeats of all streams to one node share a packet.
        let heartbeat = beat::sleep_within(timeouts::FRAME_HEARTBEAT);
        tokio::pin!(heartbeat);
        loop {
            self.changes.mark_unchanged();
            let withheld = match self.update() {
                StreamUpdate::Frame(frame) => return Some(frame),
                StreamUpdate::End => return None,
                StreamUpdate::Nothing { withheld } => withheld,
            };
            tokio::select! {
                _ = self.changes.changed() => {}
                Some(Ok(())) = OptionFuture::from(self.states.as_mut().map(watch::Receiver::changed)) => {}
                () = tokio::time::sleep(withheld.unwrap_or_default()), if withheld.is_some() => {}
                () = self.serving.shutdown.draining() => return None,
                () = &mut heartbeat => {
                    let nothing = PieceSet::empty(self.announced.pieces());
                    return Some(self.frame(&nothing, Vec::new()));
                }
            }
        }
    }

    fn update(&mut self) -> StreamUpdate {
        let phase = self.place.progress().view().phase.clone();
        let (held, position) = (self.place.offered(), self.place.position());
        if matches!(phase, SharedDownloadPhase::Failed(_))
            || matches!(phase, SharedDownloadPhase::Stored(_))
                && self.announced.is_full()
                && !self.is_announcement_final()
        {
            return StreamUpdate::End;
        }
        let holding = holding(&self.serving, &self.place, &held);
        let (mut new, withheld) = self.watch.announceable(holding);
        if !self.place.can_withhold() {
            new = held;
        }
        new.subtract(&self.announced);
        let was_slow = std::mem::replace(&mut self.told_of_slow_client, position.has_slow_client);
        if new.is_empty() && was_slow == position.has_slow_client && !self.are_states_due() {
            return StreamUpdate::Nothing { withheld };
        }
        let (available, runs) = self.first_of(&new);
        self.announced.union(&available);
        StreamUpdate::Frame(self.frame(&available, runs))
    }

    /// A window may yet drop pieces, and a seed will replace untrusted hashes with its own.
    fn is_announcement_final(&self) -> bool {
        match &self.place {
            PiecePlace::Window(_) => false,
            PiecePlace::File(file) => {
                self.serving.role != Role::Seed || !file.partial.has_untrusted_hashes()
            }
        }
    }

    /// What follows the frames of a download that has ended without a final one.
    fn stored_frames(&self) -> Option<Body> {
        // A child proves its right to stored private content with a new request.
        let digest = Some(self.place.progress().digest)
            .filter(|digest| !self.ended && *digest == self.child.task)?;
        let content = self.serving.store.get(&digest)?;
        Some(complete_content::frames(&self.serving, content, true))
    }

    /// As many of the `new` pieces as fit into one frame, with their signed hashes.
    fn first_of(&self, new: &PieceSet) -> (PieceSet, Vec<PieceRun>) {
        let mut available = PieceSet::empty(new.pieces());
        for index in new.iter().take(RUNS_PER_FRAME) {
            available.insert(index);
        }
        let mut runs = self.place.runs_of(&available);
        let fitting = runs_in_frame(&runs);
        if fitting < runs.len() {
            runs.truncate(fitting);
            let mut covered = PieceSet::empty(new.pieces());
            runs.iter()
                .for_each(|run| covered.insert_range(run.indexes()));
            available.intersect(&covered);
        }
        (available, runs)
    }

    /// States usually wait for the next frame with pieces, since a frame of their own would wake
    /// the child.
    fn are_states_due(&self) -> bool {
        match self.unsent_states() {
            0 => self.has_sent_all(),
            unsent => unsent >= STATE_RUNS_PER_FRAME || self.announced.is_full(),
        }
    }

    fn unsent_states(&self) -> usize {
        self.place.states().announcements() - self.sent_states
    }

    /// A reader's hash may be far behind its last piece, so its stream stays open for the states.
    fn has_sent_all(&self) -> bool {
        self.announced.is_full()
            && self.is_announcement_final()
            && (self.place.states().is_full() || !self.place.progress().view().reads)
            && self.unsent_states() == 0
    }

    fn frame(&mut self, available: &PieceSet, runs: Vec<PieceRun>) -> Bytes {
        let signer = self.serving.downloads.signer();
        let states = self
            .place
            .states()
            .announce(self.sent_states, STATE_RUNS_PER_FRAME, signer);
        self.sent_states += states.len();
        self.ended = self.has_sent_all();
        let received_bytes = self.place.progress().view().received_bytes;
        encode_frame(&Availability {
            size: self.place.progress().geometry.size(),
            available: available.runs(),
            runs,
            states,
            complete: self.ended,
            position: Some(self.place.position()),
            received_bytes,
            reader: self.place.progress().reader_report(),
        })
    }
}
