//! Fetches the summaries that members serve below `/jangada/`.

use futures_util::future::join_all;
use http::{Request, StatusCode, header};
use jangada_etcd::errors::ApiError;
use jangada_etcd::ui::PAGE_HEADER;
use serde::de::DeserializeOwned;

use super::Client;
use crate::failure::Failure;
use crate::output::printable;

/// A member, and where to ask it.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    /// Its name, or else its endpoint.
    pub(crate) name: String,
    /// `None` for a member that has never started.
    endpoint: Option<String>,
}

/// Each member's name with its summary, or with the reason why it has given none.
pub(crate) type Answers<T> = Vec<(String, Result<T, String>)>;

impl Client {
    /// All members that the endpoints know. Without a list of members, as from ZooKeeper's server,
    /// the endpoints themselves.
    pub(crate) async fn all_members(&self) -> Result<Vec<Target>, Failure> {
        let members = match self.applied_members().await {
            Ok(list) => list.members,
            // No member would know who asks.
            Err(failure) if self.user.is_some() && self.token.get().is_none() => {
                return Err(failure);
            }
            Err(_) => Vec::new(),
        };
        if members.is_empty() {
            let target = |endpoint: &String| Target {
                name: endpoint.clone(),
                endpoint: Some(endpoint.clone()),
            };
            return Ok(self.endpoints.iter().map(target).collect());
        }

        let mut targets = Vec::new();
        for member in members {
            let name =
                if member.name.is_empty() { format!("{:x}", member.id) } else { member.name };
            targets.push(Target {
                name: printable(&name),
                endpoint: member.client_ur_ls.into_iter().next(),
            });
        }
        targets.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(targets)
    }

    /// Asks all `targets` at once. Fails if none gives its summary.
    pub(crate) async fn summaries<T: DeserializeOwned>(
        &self,
        targets: &[Target],
        path: &str,
    ) -> Result<Answers<T>, Failure> {
        let ask = async |Target { name, endpoint }: &Target| match endpoint {
            Some(endpoint) => (name.clone(), self.summary(endpoint, path).await),
            None => (name.clone(), Err("it has never started".to_owned())),
        };
        let answers = join_all(targets.iter().map(ask)).await;
        if answers.iter().any(|(_, answer)| answer.is_ok()) {
            return Ok(answers);
        }
        let problems = answers.into_iter().filter_map(|(name, answer)| Some((name, answer.err()?)));
        Err(self.without_summary(problems.collect()))
    }

    /// Asks the endpoints in turn for a summary that is equal on all members.
    pub(crate) async fn any_summary<T: DeserializeOwned>(&self, path: &str) -> Result<T, Failure> {
        if self.user.is_some() {
            self.connect_any().await?;
        }
        let mut problems = Vec::new();
        for endpoint in &self.endpoints {
            match self.summary(endpoint, path).await {
                Ok(summary) => return Ok(summary),
                Err(problem) => problems.push((endpoint.clone(), problem)),
            }
        }
        Err(self.without_summary(problems))
    }

    /// Asks one member. A user must have logged in before.
    pub(crate) async fn summary<T: DeserializeOwned>(
        &self,
        endpoint: &str,
        path: &str,
    ) -> Result<T, String> {
        let mut request = Request::get(path).header(PAGE_HEADER, "1");
        if let Some(token) = self.token.get().and_then(|token| token.0.as_ref()) {
            request = request.header(header::AUTHORIZATION, token.as_encoded_bytes());
        }
        match self.send(endpoint, request, String::new()).await? {
            (StatusCode::OK, body) => serde_json::from_str(&body).map_err(|_| UNKNOWN.to_owned()),
            (StatusCode::NOT_FOUND, _) => Err(UNKNOWN.to_owned()),
            (_, body) => {
                let error = serde_json::from_str::<serde_json::Value>(&body).unwrap_or_default();
                Err(printable(error["message"].as_str().unwrap_or(body.trim())))
            }
        }
    }

    /// The failure of a command that no member has answered as it should.
    fn without_summary(&self, problems: Vec<(String, String)>) -> Failure {
        for (_, problem) in &problems {
            let advice = match ApiError::of_text(problem) {
                Some(ApiError::UserEmpty) => "name a user with --user, or use --admin-dir",
                Some(ApiError::PermissionDenied | ApiError::UserNotFound) => {
                    "act as a user with the role root"
                }
                _ => continue,
            };
            return Failure::Failed(format!("{problem}; {advice}"));
        }
        let problems = problems.into_iter().map(|(name, problem)| format!("{name}: {problem}"));
        self.unreachable(&problems.collect::<Vec<_>>())
    }
}

const UNKNOWN: &str = "it does not know this request; it may be etcd, or an older release";

/// Returns the summaries, and tells which members have given none.
pub(crate) fn given<T>(answers: Answers<T>) -> Vec<(String, T)> {
    let mut given = Vec::new();
    for (name, answer) in answers {
        match answer {
            Ok(summary) => given.push((name, summary)),
            Err(problem) => tell!("{name} is left out: {problem}"),
        }
    }
    given
}
