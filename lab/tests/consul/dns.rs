//! DNS, read with another library than the one that writes it.

use domain::base::iana::{Rcode, Rtype};
use domain::base::{Message, MessageBuilder, Name, ParsedName};
use domain::rdata::AllRecordData;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};

use super::{Consul, LIMIT, start_one};
use crate::support::run;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Over {
    Udp,
    /// UDP, by a client that can take 1,232 bytes.
    Edns,
    Tcp,
}

async fn exchange(consul: &Consul, packet: &[u8], over: Over) -> Message<Vec<u8>> {
    let (server, mut response) = (("127.0.0.1", consul.dns_port), vec![0; 1 << 16]);
    let length = if over == Over::Tcp {
        let mut stream = TcpStream::connect(server).await.expect("the member listens");
        stream.write_u16(packet.len() as u16).await.expect("it is sent");
        stream.write_all(packet).await.expect("it is sent");
        let length = stream.read_u16().await.expect("it answers").into();
        stream.read_exact(&mut response[..length]).await.expect("it answers")
    } else {
        let socket = UdpSocket::bind("127.0.0.1:0").await.expect("a free port");
        socket.send_to(packet, server).await.expect("it is sent");
        socket.recv(&mut response).await.expect("it answers")
    };
    assert!(over != Over::Edns || length <= 1232, "{length} bytes");
    Message::from_octets(response[..length].to_vec()).expect("it has a header")
}

/// The response's code, and the data of its answers and its additional records, sorted.
pub(super) async fn dig(
    consul: &Consul,
    name: &str,
    kind: Rtype,
    over: Over,
) -> (Rcode, Vec<String>) {
    let mut query = MessageBuilder::new_vec().question();
    query.push((Name::vec_from_str(name).expect("a name"), kind)).expect("there is room");
    let mut query = query.additional();
    if over == Over::Edns {
        let offer = query.opt(|opt| {
            opt.set_udp_payload_size(1232);
            Ok(())
        });
        offer.expect("there is room");
    }
    let response = exchange(consul, query.as_slice(), over).await;
    let sections =
        [response.answer(), response.additional()].map(|section| section.expect("it is valid"));
    let records = sections
        .into_iter()
        .flat_map(|section| section.limit_to::<AllRecordData<_, ParsedName<_>>>());
    let records = records.map(|record| record.expect("it is valid"));
    let mut texts: Vec<String> = records
        .filter(|record| record.rtype() != Rtype::OPT)
        .map(|record| record.data().to_string())
        .collect();
    texts.sort();
    (response.header().rcode(), texts)
}

#[test]
fn names_resolve_to_the_instances_that_are_not_critical() {
    run(LIMIT, async {
        let (_cluster, consul) = start_one().await;
        for (id, address, status) in [
            ("a", "", "passing"),
            ("b", "192.0.2.2", "warning"),
            ("c", "2001:db8::3", "passing"),
            ("d", "192.0.2.4", "critical"),
        ] {
            let instance = json!({
                "Name": "Web", "ID": id, "Tags": [id], "Address": address, "Port": 80,
                "Weights": {"Passing": 5, "Warning": 2}, "Check": {"TTL": "1h", "Status": status},
            });
            consul.put("agent/service/register", instance).await;
        }
        consul
            .put("agent/service/register", json!({"Name": "db", "Address": "db.example.org"}))
            .await;
        let (a, srv, ok) = (Rtype::A, Rtype::SRV, Rcode::NOERROR);
        for (name, kind, code, records) in [
            ("WEB.service.consul", a, ok, &["127.0.0.1", "192.0.2.2"][..]),
            ("web.service.dc1.consul", Rtype::AAAA, ok, &["2001:db8::3"]),
            (
                "a.web.service.consul",
                srv,
                ok,
                &["1 5 80 ip-127-0-0-1.node.dc1.consul", "127.0.0.1"],
            ),
            ("_web._b.service.consul", srv, ok, &["1 2 80 c0000202.addr.dc1.consul", "192.0.2.2"]),
            ("c0000202.addr.dc1.consul", a, ok, &["192.0.2.2"]),
            ("ip-127-0-0-1.node.consul", a, ok, &["127.0.0.1"]),
            ("db.service.consul", a, ok, &["db.example.org."]),
            ("a.web.service.consul", Rtype::AAAA, ok, &[]),
            ("service.consul", a, ok, &[]),
            ("d.web.service.consul", a, Rcode::NXDOMAIN, &[]),
            ("web.query.consul", a, Rcode::NOTIMP, &[]),
            ("example.org", a, Rcode::REFUSED, &[]),
        ] {
            for over in [Over::Udp, Over::Tcp] {
                let (got, texts) = dig(&consul, name, kind, over).await;
                assert_eq!((got, texts.join(", ")), (code, records.join(", ")), "{name}");
            }
        }
        consul.put("agent/check/fail/service:b", "").await;
        assert_eq!(dig(&consul, "web.service.consul", a, Over::Udp).await.1, ["127.0.0.1"]);
        let without_question = [0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        assert_eq!(
            exchange(&consul, &without_question, Over::Udp).await.header().rcode(),
            Rcode::FORMERR
        );
    });
}

#[test]
fn a_response_has_as_many_records_as_its_client_can_take() {
    run(LIMIT, async {
        let (_cluster, consul) = start_one().await;
        for number in 0..100 {
            let address = format!("192.0.2.{number}");
            let instance = json!({"Name": "web", "ID": address, "Address": address});
            consul.put("agent/service/register", instance).await;
        }
        let count = async |kind, over| dig(&consul, "web.service.consul", kind, over).await.1.len();
        assert_eq!(
            [count(Rtype::A, Over::Udp).await, count(Rtype::SRV, Over::Tcp).await],
            [3, 200]
        );
        assert!((60..100).contains(&count(Rtype::A, Over::Edns).await));
        assert!((20..100).contains(&count(Rtype::SRV, Over::Edns).await));
    });
}
