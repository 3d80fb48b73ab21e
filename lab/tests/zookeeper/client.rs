//! A client that speaks ZooKeeper's protocol in raw frames.

use std::io;

use bytes::BufMut;
use jangada_zookeeper::wire::{Put, Reader, Stat, op, put_create, put_frame};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::support::until;

pub(crate) trait Duplex: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Duplex for T {}

/// What a client asks for in its handshake, and is given.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Session {
    pub(crate) id: i64,
    pub(crate) password: Vec<u8>,
    pub(crate) timeout_ms: i32,
    pub(crate) is_read_only: bool,
}

impl Default for Session {
    fn default() -> Session {
        Session { id: 0, password: vec![0; 16], timeout_ms: 120_000, is_read_only: false }
    }
}

pub(crate) struct Client {
    pub(crate) stream: Box<dyn Duplex>,
    pub(crate) session: Session,
}

impl Client {
    pub(crate) async fn connect(port: u16) -> Client {
        Client::resume(port, &Session::default()).await
    }

    /// Tries until the server answers the handshake.
    pub(crate) async fn resume(port: u16, session: &Session) -> Client {
        until(async || {
            Client::greet(TcpStream::connect(("127.0.0.1", port)).await.ok()?, session).await.ok()
        })
        .await
    }

    pub(crate) async fn greet(
        stream: impl Duplex + 'static,
        session: &Session,
    ) -> io::Result<Client> {
        let mut client = Client { stream: Box::new(stream), session: session.clone() };
        client.stream.write_all(&handshake(session)).await?;
        let frame = client.frame().await?;
        let reader = &mut Reader(&frame[4..]);
        let (timeout_ms, id, password) =
            (reader.i32()?, reader.i64()?, reader.buffer()?.unwrap_or_default().to_vec());
        client.session = Session { id, password, timeout_ms, is_read_only: reader.bool()? };
        Ok(client)
    }

    pub(crate) async fn frame(&mut self) -> io::Result<Vec<u8>> {
        let mut frame = vec![0; self.stream.read_u32().await? as usize];
        self.stream.read_exact(&mut frame).await.map(|_| frame)
    }

    pub(crate) async fn send(&mut self, operation: i32, body: impl FnOnce(&mut Vec<u8>)) {
        let mut frame = Vec::new();
        put_frame(&mut frame, |out| {
            out.put_i32(1);
            out.put_i32(operation);
            body(out);
        });
        self.stream.write_all(&frame).await.expect("the connection is open");
    }

    /// The body of the next reply, or its error.
    pub(crate) async fn reply(&mut self) -> Result<Vec<u8>, i32> {
        let mut frame = self.frame().await.expect("the connection is open");
        match Reader(&frame[12..]).i32().expect("it has a header") {
            0 => Ok(frame.split_off(16)),
            error => Err(error),
        }
    }

    pub(crate) async fn ask(
        &mut self,
        operation: i32,
        body: impl FnOnce(&mut Vec<u8>),
    ) -> Result<Vec<u8>, i32> {
        self.send(operation, body).await;
        self.reply().await
    }

    pub(crate) async fn create(&mut self, path: &str, data: &str, mode: i32) -> Result<(), i32> {
        self.ask(op::CREATE, |out| put_create(out, path, data.as_bytes(), mode)).await.map(drop)
    }

    pub(crate) async fn get(&mut self, path: &str) -> Result<(String, Stat), i32> {
        let body = self.ask(op::GET_DATA, |out| {
            out.put_string(path);
            out.put_u8(0);
        });
        let body = body.await?;
        let reader = &mut Reader(&body);
        let data = reader.string().expect("it has data").into_owned();
        Ok((data, reader.stat().expect("it has a Stat")))
    }

    pub(crate) async fn log_in(&mut self, credentials: &str) {
        let reply = self.ask(op::AUTH, |out| {
            out.put_i32(0);
            out.put_string("digest");
            out.put_string(credentials);
        });
        reply.await.expect("any password is taken");
    }

    pub(crate) async fn reconfig(&mut self, joining: &str, leaving: &str) -> Result<String, i32> {
        let body = self.ask(op::RECONFIG, |out| {
            [joining, leaving, ""].into_iter().for_each(|list| out.put_string(list));
            out.put_i64(-1);
        });
        Ok(Reader(&body.await?).string().expect("it has the ensemble").into_owned())
    }
}

/// The first frame of a client that asks for `session`.
pub(crate) fn handshake(session: &Session) -> Vec<u8> {
    let mut frame = Vec::new();
    put_frame(&mut frame, |out| {
        out.put_bytes(0, 12);
        out.put_i32(session.timeout_ms);
        out.put_i64(session.id);
        out.put_buffer(Some(&session.password));
        out.put_u8(session.is_read_only.into());
    });
    frame
}

/// The answer to a four-letter word; empty if the server does not listen.
pub(crate) async fn word(port: u16, word: &str) -> String {
    let mut answer = String::new();
    if let Ok(mut stream) = TcpStream::connect(("127.0.0.1", port)).await
        && stream.write_all(word.as_bytes()).await.is_ok()
    {
        let _ = stream.read_to_string(&mut answer).await;
    }
    answer
}
