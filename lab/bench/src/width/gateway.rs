//! The scenario of etcd's JSON gateway. It has the operations whose messages differ in shape,
//! because the rest of the work is that of gRPC.

use base64::prelude::{BASE64_STANDARD, Engine};
use http::Method;
use serde_json::{Value, json};

use super::http::Http;
use super::meter::Costs;
use super::{Outcome, Run, each, key, metered_member, value};
use crate::cluster::Workspace;

pub(super) fn measure(run: &Run<'_>, workspace: &Workspace) -> Outcome<Costs> {
    let (cluster, mut meter) = metered_member(run, workspace)?;
    let http = Http::new(&cluster.endpoints[0]);
    let post = async |path: &str, body: Value| {
        http.send(Method::POST, &format!("/v3/{path}"), body.to_string().into()).await.map(drop)
    };
    let encoded = |bytes: &[u8]| BASE64_STANDARD.encode(bytes);
    let one = |number| json!({"key": encoded(key(number).as_bytes())});
    let put = |number| json!({"key": one(number)["key"], "value": encoded(&value(number))});
    let few = run.one_per(5);

    meter.measure("put", each(few, |number| post("kv/put", put(number))))?;
    meter.measure("get", each(few, |number| post("kv/range", one(number))))?;
    let batch = |number: u64| {
        let puts = (0..90).map(|place| json!({"request_put": put(number * 90 + place)}));
        post("kv/txn", json!({"success": puts.collect::<Value>()}))
    };
    meter.measure("txn of 90 puts", each(run.one_per(90), batch))?;
    let all = json!({"key": encoded(b"/w/"), "range_end": encoded(b"/w0"), "prev_kv": true});
    let list = json!({"key": all["key"], "range_end": all["range_end"]});
    meter.measure("list", post("kv/range", list))?;
    meter.measure("lease grant", each(few, |_| post("lease/grant", json!({"TTL": 3600}))))?;
    meter.measure("lease list", post("lease/leases", json!({})))?;
    meter.measure("delete a prefix, previous values", post("kv/deleterange", all))?;
    Ok(meter.costs)
}
