//! Tests with the `h2` client.

use std::sync::Arc;

use bytes::Bytes;
use h2::client::{Builder, ResponseFuture, SendRequest};
use http::request::Parts;
use http::{HeaderMap, Method, Request, StatusCode};
use http_body_util::Full;
use jangada_http2::{Incoming, Limits, ServerResponse};
use tokio::io::DuplexStream;
use tokio::sync::{mpsc, watch};

use crate::support::{LIMITS, answer, echo, never, serve};

async fn connect(socket: DuplexStream, builder: &Builder) -> SendRequest<Bytes> {
    let (client, connection) = builder.handshake(socket).await.expect("the server says hello");
    tokio::spawn(async move {
        let _ = connection.await; // each request returns the connection's error
    });
    client
}

async fn ask(client: &mut SendRequest<Bytes>, method: Method, body: &[u8]) -> ResponseFuture {
    let mut ready = client.clone().ready().await.expect("the connection is open");
    let request = Request::builder().method(method).uri("http://host/path");
    let request = request.body(()).expect("it is a request");
    let (response, mut stream) = ready.send_request(request, body.is_empty()).expect("it is sent");
    if !body.is_empty() {
        stream.send_data(Bytes::copy_from_slice(body), true).expect("the stream is open");
    }
    response
}

async fn read(response: ResponseFuture) -> (http::response::Parts, Vec<u8>, Option<HeaderMap>) {
    let (head, mut body) = response.await.expect("there is an answer").into_parts();
    let mut bytes = Vec::new();
    while let Some(part) = body.data().await {
        let part = part.expect("the answer is whole");
        body.flow_control().release_capacity(part.len()).expect("it was given");
        bytes.extend_from_slice(&part);
    }
    (head, bytes, body.trailers().await.expect("the answer is whole"))
}

#[tokio::test]
async fn requests_of_any_length_get_a_response() {
    let (socket, _server) = serve(LIMITS, echo);
    let mut client = connect(socket, &Builder::new()).await;
    let mut answers = Vec::new();
    for length in [0, 1, 16_384, 16_385, 70_000, 3_000_000] {
        let body: Vec<u8> = (0..length).map(|at| at as u8).collect();
        answers.push((ask(&mut client, Method::POST, &body).await, body));
    }
    for (response, body) in answers {
        let (head, echoed, trailers) = read(response).await;
        assert_eq!((head.status, trailers), (StatusCode::OK, None));
        assert!(echoed == body, "{} bytes in place of {}", echoed.len(), body.len());
    }
}

#[tokio::test]
async fn a_successful_call_has_a_message_and_a_status_trailer() {
    let call = |_, _| async { ServerResponse::<Full<Bytes>>::Call(Bytes::from_static(b"message")) };
    let (socket, _server) = serve(LIMITS, call);
    let mut client = connect(socket, &Builder::new()).await;
    for _ in 0..3 {
        let response = ask(&mut client, Method::POST, b"").await;
        let (head, message, trailers) = read(response).await;
        assert_eq!(head.headers["content-type"], "application/grpc");
        assert_eq!(message, b"message");
        assert_eq!(trailers.expect("they follow")["grpc-status"], "0");
    }
}

/// Exceeds Tokio's cooperative budget.
#[tokio::test]
async fn an_answer_of_very_many_steps_comes_to_its_end() {
    let (socket, _server) = serve(LIMITS, |_, _| async {
        let (sender, mut receiver) = mpsc::channel(1000);
        for step in 0..1000 {
            sender.try_send(step).expect("there is room");
        }
        drop(sender);
        while receiver.recv().await.is_some() {}
        answer("done")
    });
    let mut client = connect(socket, &Builder::new()).await;
    let response = ask(&mut client, Method::GET, b"").await;
    assert_eq!(read(response).await.1, b"done");
}

#[tokio::test]
async fn an_answer_to_head_is_a_head() {
    let (socket, _server) = serve(LIMITS, |_, _| async { answer("long") });
    let mut client = connect(socket, &Builder::new()).await;
    let response = ask(&mut client, Method::HEAD, b"").await;
    let (head, body, _) = read(response).await;
    assert_eq!((&head.headers["content-length"], body.len()), (&4.into(), 0));
}

#[tokio::test]
async fn windows_hold_on_both_sides() {
    let limits = Limits { stream_window_bytes: 1_000, connection_window_bytes: 66_000, ..LIMITS };
    let (socket, _server) = serve(limits, echo);
    let mut builder = Builder::new();
    builder.initial_window_size(700);
    let mut client = connect(socket, &builder).await;
    let mut answers = Vec::new();
    for _ in 0..50 {
        answers.push(ask(&mut client, Method::POST, &[5; 20_000]).await);
    }
    for response in answers {
        assert_eq!(read(response).await.1, [5; 20_000]);
    }
}

#[tokio::test]
async fn limits_out_of_range_are_clamped() {
    let limits = Limits {
        stream_window_bytes: u32::MAX,
        connection_window_bytes: 0,
        ping_interval: std::time::Duration::MAX,
        ..LIMITS
    };
    let (socket, _server) = serve(limits, echo);
    let mut client = connect(socket, &Builder::new()).await;
    let response = ask(&mut client, Method::POST, &[5; 100_000]).await;
    assert_eq!(read(response).await.1, [5; 100_000]);
}

#[tokio::test]
async fn an_unread_request_body_blocks_no_other_request() {
    let service = async |head: Arc<Parts>, body: Incoming| match head.method {
        Method::POST => echo(head, body).await,
        _ => answer("unread"),
    };
    let (socket, _server) = serve(LIMITS, service);
    let mut client = connect(socket, &Builder::new()).await;
    for _ in 0..5 {
        let response = ask(&mut client, Method::PUT, &[1; 1_000_000]).await;
        assert_eq!(read(response).await.1, b"unread");
    }
    let response = ask(&mut client, Method::POST, b"read").await;
    assert_eq!(read(response).await.1, b"read");
}

#[tokio::test]
async fn a_call_that_its_client_gives_up_ends() {
    let (began, mut begun) = mpsc::unbounded_channel();
    let (socket, _server) = serve(LIMITS, move |head, body| {
        let (held, alive) = watch::channel(());
        began.send(alive).expect("the test lives");
        async move {
            let _held = held;
            never(head, body).await
        }
    });
    let mut client = connect(socket, &Builder::new()).await;
    let response = ask(&mut client, Method::GET, b"").await;
    let mut alive = begun.recv().await.expect("it has begun");
    assert!(alive.has_changed().is_ok());
    drop(response);
    assert!(alive.changed().await.is_err(), "what it held is gone");
}

#[tokio::test]
async fn requests_in_flight_complete_during_shutdown() {
    let (tell, told) = watch::channel(false);
    let (socket, server) = serve(LIMITS, move |_, _| {
        let mut told = told.clone();
        async move {
            told.wait_for(|told| *told).await.expect("the test lives");
            answer("done")
        }
    });
    let mut client = connect(socket, &Builder::new()).await;
    let response = ask(&mut client, Method::GET, b"").await;
    server.stop.send(true).expect("it is there");
    while client.clone().ready().await.is_ok() {
        tokio::task::yield_now().await;
    }
    tell.send(true).expect("the call waits");
    assert_eq!(read(response).await.1, b"done");
    server.task.await.expect("it does not panic").expect("it ends well");
}
