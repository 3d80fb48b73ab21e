//! Compiles and runs the code of `docs/library/sessions.md`.

use std::time::Duration;

use jangada::{
    Context, Handle, LocalCluster, Session, SessionError, SessionId, SessionLimits, StateMachine,
};
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Journal(Vec<String>);

impl StateMachine for Journal {
    type Command = String;
    type Reply = usize;

    const SESSION_LIMITS: SessionLimits =
        SessionLimits::DEFAULT.with_timeout(Duration::from_secs(600));

    fn apply(&mut self, line: String, _: &Context) -> usize {
        self.0.push(line);
        self.0.len()
    }
}

async fn write(handle: &Handle<Journal>) -> Result<(), SessionError> {
    let session = handle.session().await?;
    let begin = session.propose("begin".to_owned());
    let end = session.propose("end".to_owned());
    assert!(begin.await? < end.await?);
    session.close().await
}

async fn recover(
    handle: &Handle<Journal>,
    id: SessionId,
    first_serial: u64,
    unanswered: Vec<String>,
) -> Result<Session<Journal>, SessionError> {
    let session = Session::resume([handle.clone()], id, first_serial).await?;
    for line in unanswered {
        session.propose(line).await?;
    }
    Ok(session)
}

async fn serve(
    handle: &Handle<Journal>,
    session: SessionId,
    serial: u64,
    line: String,
) -> Result<usize, SessionError> {
    handle.propose_in_session(session, serial, line).await
}

#[tokio::test]
async fn the_code_of_the_page_on_sessions_runs() -> Result<(), Box<dyn std::error::Error>> {
    let cluster = LocalCluster::start(3, |_| Journal::default())?;
    let handle = &cluster.handles()[0];
    write(handle).await?;
    let id = handle.open_session().await?;
    assert_eq!(serve(handle, id, 1, "a".to_owned()).await?, 3);
    let session = recover(handle, id, 1, vec!["a".to_owned(), "b".to_owned()]).await?;
    assert_eq!(session.next_serial(), 3);
    assert_eq!(handle.read(|journal| journal.0.join(" ")).await?, "begin end a b");
    Ok(())
}

#[test]
fn the_page_on_sessions_shows_only_code_that_is_compiled() {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/library/sessions.md");
    let page = std::fs::read_to_string(page).expect("the page exists");
    // The formatter may break lines differently, and add commas when it does.
    let bare = |code: &str| code.replace([' ', '\n', ','], "");
    let compiled = bare(include_str!("sessions_page.rs"));
    let blocks = page.split("```rust").skip(1).filter_map(|rest| rest.split("```").next());
    let blocks: Vec<_> = blocks.collect();
    assert_eq!(blocks.len(), 4);
    for block in blocks {
        assert!(compiled.contains(&bare(block)), "the page has changed; copy it again:{block}");
    }
}
