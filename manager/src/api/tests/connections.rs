//! The API over real connections.

use std::net::{Ipv4Addr, SocketAddr};

use darner_service_identity::listener::Listener;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};

use super::*;
use crate::api::listener::ApiListener;

async fn listening(fixture: &ApiFixture) -> SocketAddr {
    let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
    let listener = Listener::bind(any_port, MAX_CONNECTIONS).await.unwrap();
    let address = listener.address();
    let shutdown = fixture.api.shutdown.clone();
    shutdown.spawn(web::serve(
        ApiListener::Plain(listener),
        fixture.api.clone(),
        fixture.pages.clone(),
    ));
    address
}

/// Sends a request and returns the status of the response.
async fn request(mut tcp: TcpStream, first_line: &str, body: &str) -> String {
    let kind = "content-type: application/json\r\nconnection: close";
    let length = body.len();
    let request = format!(
        "{first_line} HTTP/1.1\r\nhost: x\r\n{kind}\r\ncontent-length: {length}\r\n\r\n{body}"
    );
    tcp.write_all(request.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    let read = tokio::time::timeout(Duration::from_secs(20), tcp.read_to_end(&mut response));
    read.await.expect("it is answered").unwrap();
    String::from_utf8_lossy(&response[9..12]).into_owned()
}

#[tokio::test]
async fn idle_connections_do_not_block_new_clients() {
    let fixture = ApiFixture::with(&[]).await;
    let address = listening(&fixture).await;
    let mut idle = Vec::new();
    for _ in 0..MAX_CONNECTIONS + 20 {
        let mut tcp = TcpStream::connect(address).await.unwrap();
        tcp.write_all(b"GET / HTT").await.unwrap();
        idle.push(tcp);
    }
    let tcp = TcpStream::connect(address).await.unwrap();
    assert_eq!(request(tcp, "GET /api/v1/me", "").await, "401");
}

#[tokio::test]
async fn guesses_from_another_address_do_not_lock_the_owner_out() {
    let fixture = ApiFixture::with(&[]).await;
    let address = listening(&fixture).await;
    let log_in = async |last: u8, password: &str| {
        let socket = TcpSocket::new_v4().unwrap();
        let from = Ipv4Addr::new(127, 0, 0, last);
        socket.bind((from, 0).into()).unwrap();
        let tcp = socket.connect(address).await.unwrap();
        let body = json!({ "name": "admin", "password": password }).to_string();
        request(tcp, "POST /api/v1/session", &body).await
    };
    let _clock = crate::testing::stop_clock();
    let mut guesses = 0;
    while log_in(2, "wrong").await == "401" {
        guesses += 1;
        assert!(guesses < 16, "it can be guessed as fast as one likes");
    }
    assert_eq!(log_in(2, PASSWORD).await, "429");
    assert_eq!(log_in(1, PASSWORD).await, "201");
}
