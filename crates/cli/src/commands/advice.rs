//! Adds a remedy to the cluster's error messages, for users who do not know etcd's texts.

use jangada_etcd::errors::ApiError;

use crate::failure::Failure;

pub(crate) fn add_to(failure: Failure) -> Failure {
    match failure {
        Failure::Failed(description) => match ApiError::of_text(&description).and_then(advice) {
            Some(advice) => Failure::Failed(format!("{description}: {advice}")),
            None => Failure::Failed(description),
        },
        other => other,
    }
}

fn advice(error: ApiError) -> Option<&'static str> {
    Some(match error {
        ApiError::MemberBadUrls => "write each as http://host:port",
        ApiError::PeerUrlsExist => {
            "another member has one of these URLs; 'member list' shows whose it is"
        }
        ApiError::MemberNotFound => "'member list' shows the ids of the members",
        ApiError::MemberNotLearner => "it already votes, or will once it has caught up",
        ApiError::LearnerNotReady => {
            "start its server if necessary, wait until it has caught up, and try again"
        }
        ApiError::TooManyLearners => {
            "promote or remove one first, or raise --max-learners of the servers"
        }
        ApiError::MemberNotEnoughStarted => {
            "the change would leave too few running members; start those that 'member list' shows \
             as unstarted, or remove them before you add another; the last voter cannot be removed"
        }
        ApiError::Unhealthy => {
            "the change would leave too few connected members; start those that 'jangada status \
             --cluster' shows as down; for a member that is gone, use 'jangada member replace'"
        }
        ApiError::BadLeaderTransferee => {
            "only a voter that runs and has disk space can lead; 'member list' shows learners and \
             unstarted members, and 'alarm list' full disks"
        }
        ApiError::TimeoutLeaderTransfer => {
            "the chosen member did not take over; the old leader continues; 'jangada status \
             --cluster' shows whether the member is down, lags, or has a full disk (NOSPACE)"
        }
        ApiError::NoSpace => {
            "the quota is reached, or most members lack disk space or memory; 'jangada status -o \
             json' shows dbSizeInUse and dbSizeQuota, and the members without space"
        }
        ApiError::InvalidAuthManagement => {
            "while authentication is enabled, the user root must exist and keep the role root; \
             'jangada auth disable' ends that"
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_errors_get_advice_and_others_stay_as_they_are() {
        let advised = |text: &str| add_to(Failure::Failed(text.to_owned())).to_string();
        let unhealthy = advised("etcdserver: unhealthy cluster");
        assert!(unhealthy.starts_with("etcdserver: unhealthy cluster: the change"), "{unhealthy}");
        assert_eq!(advised("etcdserver: no leader"), "etcdserver: no leader");
        assert_eq!(advised("something else"), "something else");
    }
}
