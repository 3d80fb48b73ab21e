//! A UDP socket that responds from the address that was asked.
//!
//! On a socket for all addresses, the system would choose the source by its routes. A resolver
//! drops a response from another address than it has asked (RFC 2181 §4.1).

use std::io::{self, IoSlice, IoSliceMut};
use std::net::SocketAddr;
use std::os::fd::AsRawFd;

use nix::libc::{in_pktinfo, in6_pktinfo};
use nix::sys::socket::sockopt::{Ipv4PacketInfo, Ipv6RecvPacketInfo};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt,
};
use tokio::io::Interest;
use tokio::net::UdpSocket;

pub(super) struct Socket(UdpSocket);

/// The two ends of a query.
pub(super) struct Route {
    pub(super) remote: SocketAddr,
    /// `None` if the socket has only one address.
    local: Option<Local>,
}

enum Local {
    V4(in_pktinfo),
    V6(in6_pktinfo),
}

impl Socket {
    pub(super) fn new(socket: UdpSocket) -> Socket {
        let asked = match socket.local_addr().map(|own| own.ip()) {
            Ok(own) if own.is_unspecified() && own.is_ipv4() => {
                setsockopt(&socket, Ipv4PacketInfo, &true)
            }
            Ok(own) if own.is_unspecified() => setsockopt(&socket, Ipv6RecvPacketInfo, &true),
            _ => Ok(()),
        };
        if let Err(error) = asked {
            tracing::warn!(%error, "DNS may respond from another address; name each one");
        }
        Socket(socket)
    }

    /// Receives a datagram, and returns its length.
    pub(super) async fn receive(&self, buffer: &mut [u8]) -> io::Result<(usize, Route)> {
        let mut control = nix::cmsg_space!(in6_pktinfo);
        let receive = || {
            let (file, mut parts) = (self.0.as_raw_fd(), [IoSliceMut::new(buffer)]);
            let received = recvmsg::<SockaddrStorage>(
                file,
                &mut parts,
                Some(&mut control),
                MsgFlags::empty(),
            )?;
            // The routes still choose the interface.
            let local = received.cmsgs()?.find_map(|message| match message {
                ControlMessageOwned::Ipv4PacketInfo(own) => {
                    Some(Local::V4(in_pktinfo { ipi_ifindex: 0, ..own }))
                }
                ControlMessageOwned::Ipv6PacketInfo(own) => {
                    Some(Local::V6(in6_pktinfo { ipi6_ifindex: 0, ..own }))
                }
                _ => None,
            });
            let remote = received.address.and_then(|address| match address.as_sockaddr_in() {
                Some(v4) => Some(SocketAddr::from(*v4)),
                None => address.as_sockaddr_in6().map(|v6| SocketAddr::from(*v6)),
            });
            Ok((received.bytes, Route { remote: remote.ok_or(io::ErrorKind::InvalidData)?, local }))
        };
        self.0.async_io(Interest::READABLE, receive).await
    }

    pub(super) async fn send(&self, packet: &[u8], route: &Route) -> io::Result<usize> {
        let send = || {
            let control = route.local.as_ref().map(|local| match local {
                Local::V4(own) => ControlMessage::Ipv4PacketInfo(own),
                Local::V6(own) => ControlMessage::Ipv6PacketInfo(own),
            });
            let (parts, to) = ([IoSlice::new(packet)], SockaddrStorage::from(route.remote));
            Ok(sendmsg(
                self.0.as_raw_fd(),
                &parts,
                control.as_slice(),
                MsgFlags::empty(),
                Some(&to),
            )?)
        };
        self.0.async_io(Interest::WRITABLE, send).await
    }
}
