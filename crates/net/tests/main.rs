//! The tests of the transport, from its codec to real sockets.

mod common;
mod member;
mod proxy;
mod strangers;

mod codec;
mod handshake;
mod loopback;
mod session;
