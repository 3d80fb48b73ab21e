//! Small requests with large answers.

use serde_json::{Value, json};

use super::{LIMIT, start};
use crate::support::cluster::{Plan, Program};
use crate::support::run;

const TOO_LARGE: &str = "repeats the same records";

#[test]
fn an_answer_may_exceed_the_memory_for_responses_only_if_it_shows_each_record_once() {
    run(LIMIT, async {
        // A quarter of this is for responses.
        let plan = Plan::new(Program::Jangada, 1).flag("client-memory", "32MiB");
        let (_cluster, clients) = start(plan).await;
        let consul = &clients[0];
        for at in 0..20 {
            consul.put(&format!("kv/folder/{at}"), "x".repeat(500_000)).await;
        }
        let count = |list: &Value| list.as_array().map(Vec::len);
        assert_eq!(count(&consul.get("kv/folder/?recurse").await), Some(20));
        let trees =
            |count| json!(vec![json!({"KV": {"Verb": "get-tree", "Key": "folder/"}}); count]);
        assert_eq!(count(&consul.put("txn", trees(1)).await["Results"]), Some(20));
        consul.refuses("PUT", "txn", trees(128), 413, TOO_LARGE).await;

        // The health of each instance shows all checks of its node.
        let check = |at| json!({"CheckID": format!("c{at}"), "Output": "x".repeat(4000)});
        let checks: Vec<_> = (0..100).map(check).collect();
        let node = json!({"Node": "n", "Address": "10.0.0.1", "Checks": checks});
        consul.put("catalog/register", node).await;
        for at in 0..50 {
            let service =
                json!({"Service": if at < 2 { "few" } else { "many" }, "ID": at.to_string()});
            let instance = json!({"Node": "n", "Address": "10.0.0.1", "Service": service});
            consul.put("catalog/register", instance).await;
        }
        assert_eq!(count(&consul.get("health/service/few").await[1]["Checks"]), Some(100));
        assert_eq!(count(&consul.get("catalog/service/many").await), Some(48));
        consul.refuses("GET", "health/service/many", "", 413, TOO_LARGE).await;
    });
}
