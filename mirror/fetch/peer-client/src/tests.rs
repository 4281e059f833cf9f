//! A scheduler that reads its messages too slowly.

use darner_mock::host;
use darner_proto::geometry::{Geometry, MIN_PIECE_LENGTH};
use darner_proto::id::Role;
use darner_proto::piece_set::PieceSet;
use darner_proto::scheduler::{Progress, SchedulerMessage};
use darner_proto::wire;
use darner_proto::wire::scheduler_server::{Scheduler, SchedulerServer};
use darner_service_directory::Directory;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::{Request, Response, Status, Streaming};

use super::*;

/// Long enough for any working machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Welcomes every node, and leaves reading its messages to the test.
struct Slow {
    sessions: mpsc::Sender<Session>,
}

struct Session {
    messages: Streaming<wire::NodeMessage>,
    _answers: mpsc::Sender<Result<wire::SchedulerMessage, Status>>,
}

#[tonic::async_trait]
impl Scheduler for Slow {
    type AttendStream = ReceiverStream<Result<wire::SchedulerMessage, Status>>;

    async fn attend(
        &self,
        request: Request<Streaming<wire::NodeMessage>>,
    ) -> Result<Response<Self::AttendStream>, Status> {
        let (answers, queue) = mpsc::channel(1);
        let scheduler = "slow".parse().unwrap();
        let welcome = SchedulerMessage::welcome(scheduler);
        answers.send(Ok((&welcome).into())).await.unwrap();
        let session = Session {
            messages: request.into_inner(),
            _answers: answers,
        };
        self.sessions.send(session).await.unwrap();
        Ok(Response::new(ReceiverStream::new(queue)))
    }
}

async fn slow_scheduler(shutdown: &ProcessShutdown) -> (String, mpsc::Receiver<Session>) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (sessions, opened) = mpsc::channel(16);
    let server = tonic::transport::Server::builder()
        .initial_stream_window_size(1024)
        .add_service(SchedulerServer::new(Slow { sessions }));
    let serving = server.serve_with_incoming(TcpListenerStream::new(listener));
    shutdown.spawn(async move { serving.await.unwrap() });
    (url, opened)
}

fn attend(url: String, shutdown: &ProcessShutdown) -> SwarmHandle {
    let me = host("me", Role::Mirror);
    let schedulers = Schedulers {
        named: Directory::fixed(&[url]).watch(),
        keepers: None,
    };
    let inventory = InventoryCallbacks {
        keys: Arc::new(Vec::new),
        holds: Arc::new(|_| false),
    };
    let identity = ProcessIdentity::insecure(&Default::default());
    SwarmHandle::start(me, schedulers, inventory, &identity, shutdown).0
}

#[tokio::test]
async fn dropped_messages_are_made_up_for_in_a_new_session() {
    let shutdown = ProcessShutdown::default();
    let (url, mut sessions) = slow_scheduler(&shutdown).await;
    let swarm = attend(url, &shutdown);
    let size = 16384 * MIN_PIECE_LENGTH;
    let pieces = Geometry::of(size).pieces();
    let task = Digest::sha256(b"content");
    let mut session = sessions.recv().await.unwrap();
    let join = Join {
        task,
        size,
        repositories: Vec::new(),
        held: PieceSet::empty(pieces),
        lease: None,
        window: None,
    };
    let mut task_events = swarm.join(join).await;
    while task_events.recv().await != Some(TaskEvent::Registered) {}
    // The scheduler reads nothing during this loop, and everything afterwards.
    for piece in 0..pieces {
        let progress = Progress {
            task,
            gained: vec![piece..piece + 1],
            upstream_bytes: 0,
            upstream_ranges: None,
            queued: false,
            wait: None,
            is_complaint: false,
            window: None,
            stuck_at: None,
        };
        swarm.send_input(SessionInput::Gained(progress)).await;
    }
    let all = async {
        let mut known = PieceSet::empty(pieces);
        while !known.is_full() {
            let Ok(Some(message)) = session.messages.message().await else {
                session = sessions.recv().await.unwrap();
                continue;
            };
            let runs = match NodeMessage::try_from(message).unwrap() {
                NodeMessage::Join(join) => join.held.runs(),
                NodeMessage::Progress(progress) => progress.gained,
                _ => Vec::new(),
            };
            runs.into_iter().for_each(|run| known.insert_range(run));
        }
    };
    let completed = tokio::time::timeout(TEST_TIMEOUT, all).await;
    completed.expect("it is never told what was dropped");
}
