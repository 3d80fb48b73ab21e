//! The conditions of transactions.

use super::Store;
use super::value_cache::ValueReader;
use crate::data::api::{Compare, CompareResult, CompareTarget};
use crate::data::interval::Interval;
use crate::engine::EngineError;
use crate::index::key_index::KeyIndex;

impl Store {
    /// The condition must hold for every key in the interval. An empty interval counts as one
    /// missing key.
    pub(crate) fn holds(&self, compare: &Compare) -> Result<bool, EngineError> {
        let interval = Interval::new(&compare.key, &compare.range_end);
        let values = &mut ValueReader::new(self);
        let Some(bounds) = interval.bounds() else {
            return holds_for(compare, None, values);
        };
        let mut live = self.keys().range(bounds).filter(|record| record.is_live()).peekable();
        if live.peek().is_none() {
            return holds_for(compare, None, values);
        }
        let mut results = live.map(|record| holds_for(compare, Some(record), values));
        results.find(|holds| !matches!(holds, Ok(true))).unwrap_or(Ok(true))
    }
}

/// For a missing key, numbers are 0 and value comparisons are false.
fn holds_for(
    compare: &Compare,
    record: Option<&KeyIndex>,
    values: &mut ValueReader<'_>,
) -> Result<bool, EngineError> {
    let number = |of: fn(&KeyIndex) -> i64| record.map_or(0, of);
    let ordering = match &compare.target {
        CompareTarget::Version(operand) => number(KeyIndex::version).cmp(operand),
        CompareTarget::Create(operand) => number(KeyIndex::create).cmp(operand),
        CompareTarget::Mod(operand) => number(|r| r.newest().revision.main).cmp(operand),
        CompareTarget::Lease(operand) => number(KeyIndex::lease).cmp(operand),
        CompareTarget::Value(operand) => match record {
            Some(record) => match record.value() {
                Some(value) => value.cmp(operand),
                None => values.out_of_line(record)?.cmp(operand),
            },
            None => return Ok(false),
        },
    };
    Ok(match compare.result {
        CompareResult::Equal => ordering.is_eq(),
        CompareResult::Greater => ordering.is_gt(),
        CompareResult::Less => ordering.is_lt(),
        CompareResult::NotEqual => ordering.is_ne(),
    })
}
