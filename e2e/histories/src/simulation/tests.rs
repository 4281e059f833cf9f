use std::io;
use std::net::SocketAddr;

use bytes::Bytes;
use darner_service::tcp::{self, TcpConnection};
use darner_service_identity::listener::Listener;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use super::*;

const SERVER: SocketAddr = SocketAddr::new(IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1)), 80);
const SECOND: Duration = Duration::from_secs(1);

struct NoServers;

impl OutsideServers for NoServers {
    fn respond(&self, _: Request<Bytes>) -> BoxFuture<'_, io::Result<Response<Bytes>>> {
        Box::pin(pending())
    }
}

/// The server answers each byte on its first connection with its clock, in milliseconds.
fn with_server() -> Simulation {
    let mut simulation = Simulation::new(Arc::new(NoServers)).unwrap();
    let start = async {
        let listener = Listener::bind(SERVER, 1).await.unwrap();
        darner_service::shutdown::ProcessShutdown::default().spawn(async move {
            let (mut connection, _) = listener.next().await;
            while connection.read_u8().await.is_ok() {
                connection.write_u128(elapsed().as_millis()).await.unwrap();
            }
        });
    };
    simulation.start("server", SERVER.ip(), start).unwrap();
    simulation
}

async fn connect() -> io::Result<TcpConnection> {
    Ok(tcp::first_to_accept(&[SERVER], SECOND).await?.1)
}

/// The time of the request, the server's time, and that of the response.
async fn exchange(connection: &mut TcpConnection) -> [u128; 3] {
    let sent = elapsed().as_millis();
    connection.write_u8(0).await.unwrap();
    let answered = connection.read_u128().await.unwrap();
    [sent, answered, elapsed().as_millis()]
}

#[test]
fn all_clocks_agree_after_a_jump_and_a_slow_process_answers_after_its_stall() {
    let mut simulation = with_server();
    let mut connection = simulation.run(connect()).unwrap();
    simulation.jump(3600 * SECOND);
    let [sent, answered, received] = simulation.run(exchange(&mut connection));
    assert!(sent >= 3_600_000);
    assert_eq!([answered, received], [sent + 1, sent + 2]);
    simulation.set_pace(SERVER.ip(), Pace::Slow(SECOND));
    let [sent, _, received] = simulation.run(exchange(&mut connection));
    assert!((1000..1030).contains(&(received - sent)));
}

#[test]
fn a_frozen_process_accepts_connections_and_a_killed_one_closes_and_refuses_them() {
    let mut simulation = with_server();
    simulation.set_pace(SERVER.ip(), Pace::Frozen);
    let mut connection = simulation.run(connect()).unwrap();
    let answer = simulation.run(async { timeout(60 * SECOND, exchange(&mut connection)).await });
    assert!(answer.is_err());
    simulation.kill(SERVER.ip());
    assert!(simulation.run(connection.read_u8()).is_err());
    let refusal = simulation.run(connect()).unwrap_err();
    assert_eq!(refusal.kind(), io::ErrorKind::ConnectionRefused);
}

#[test]
fn a_partition_times_connections_out_until_it_ends() {
    let mut simulation = with_server();
    let other = |number| IpAddr::from([10, 0, 0, number]);
    simulation.network.set_partitioned(SERVER.ip(), true);
    let failure = simulation.start("a", other(2), connect()).unwrap();
    assert_eq!(failure.unwrap_err().kind(), io::ErrorKind::TimedOut);
    simulation.network.set_partitioned(SERVER.ip(), false);
    assert!(simulation.start("b", other(3), connect()).unwrap().is_ok());
}
