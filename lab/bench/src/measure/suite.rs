//! Subjects that are measured in turn.

use std::convert::Infallible;
use std::io::IsTerminal;
use std::time::Duration;

use super::arguments::{Arguments, Output};
use super::report::{Measured, MeasuredMetric, Report};
use super::spread::Spread;

/// A value that a run has measured.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Metric {
    /// What was measured.
    pub name: &'static str,
    /// The unit.
    pub unit: &'static str,
    /// The value.
    pub value: f64,
}

impl Metric {
    /// A measurement.
    #[must_use]
    pub fn new(name: &'static str, unit: &'static str, value: f64) -> Metric {
        Metric { name, unit, value }
    }
}

type Run<'a> = Box<dyn FnMut(Duration) -> Vec<Metric> + 'a>;

/// Something that is compared with others.
pub struct Subject<'a> {
    name: String,
    run: Run<'a>,
}

impl std::fmt::Debug for Subject<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Subject").field("name", &self.name).finish_non_exhaustive()
    }
}

impl<'a> Subject<'a> {
    /// `run` must take about the given time and always return the same metrics.
    pub fn new(
        name: impl Into<String>,
        run: impl FnMut(Duration) -> Vec<Metric> + 'a,
    ) -> Subject<'a> {
        Subject { name: name.into(), run: Box::new(run) }
    }

    /// Its name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }
}

/// Scenarios, measured one after the other.
pub struct Suite {
    arguments: Arguments,
    name: String,
    measured: Vec<Measured>,
}

impl std::fmt::Debug for Suite {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Suite").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Suite {
    /// A suite without results.
    #[must_use]
    pub fn new(name: &str, arguments: &Arguments) -> Suite {
        Suite { arguments: arguments.clone(), name: name.to_owned(), measured: Vec::new() }
    }

    /// Whether the scenario was requested.
    #[must_use]
    pub fn wants(&self, scenario: &str) -> bool {
        self.arguments.only.as_ref().is_none_or(|only| scenario.contains(only))
    }

    /// Measures the subjects in turn, if requested, and compares each with the first.
    ///
    /// # Panics
    /// If a subject's metrics change between runs.
    pub fn scenario(&mut self, scenario: &str, mut subjects: Vec<Subject<'_>>) {
        if !self.wants(scenario) {
            return;
        }
        let rounds = self.arguments.runs;
        let names: Vec<String> = subjects.iter().map(|subject| subject.name.clone()).collect();
        let Ok(measured) = alternate(scenario, &names, rounds, |round, place| {
            if std::io::stderr().is_terminal() {
                eprint!("\r\x1b[K{}: {scenario}, run {round} of {rounds}", self.name);
            }
            Ok::<_, Infallible>((subjects[place].run)(self.arguments.time()))
        });
        if std::io::stderr().is_terminal() {
            eprint!("\r\x1b[K");
        }
        self.measured.extend(measured);
    }

    /// All results.
    #[must_use]
    pub fn report(self) -> Report {
        Report {
            bench: self.name,
            runs: self.arguments.runs,
            seconds: self.arguments.seconds,
            cores: std::thread::available_parallelism().map_or(1, std::num::NonZero::get),
            measured: self.measured,
        }
    }

    /// Prints all results in the requested format.
    pub fn finish(self) {
        let output = self.arguments.output;
        let report = self.report();
        match output {
            Output::Table => println!("{report}"),
            Output::Json => println!("{}", report.json()),
        }
    }
}

/// Runs every subject once in each round, and compares each with the first. Another subject begins
/// each round, so that none always inherits the caches and the pending writes of the same other.
///
/// `run` receives the round, counted from 1, and the subject's position. It must always return the
/// same metrics. Its first error ends the scenario.
pub(crate) fn alternate<E>(
    scenario: &str,
    subjects: &[String],
    rounds: u32,
    mut run: impl FnMut(u32, usize) -> Result<Vec<Metric>, E>,
) -> Result<Vec<Measured>, E> {
    let mut metrics: Vec<Vec<Vec<Metric>>> = vec![Vec::new(); subjects.len()];
    for round in 0..rounds {
        for turn in 0..subjects.len() {
            let place = (round as usize + turn) % subjects.len();
            metrics[place].push(run(round + 1, place)?);
        }
    }
    let all = subjects.iter().zip(&metrics).map(|(subject, runs)| Measured {
        scenario: scenario.to_owned(),
        subject: subject.clone(),
        metrics: measured(runs, &metrics[0]),
    });
    Ok(all.collect())
}

/// The spreads of one subject's metrics, and of their ratios to those of the `first` subject.
fn measured(runs: &[Vec<Metric>], first: &[Vec<Metric>]) -> Vec<MeasuredMetric> {
    let Some(one) = runs.first() else { return Vec::new() };
    let all = one.iter().enumerate().map(|(at, metric)| {
        let values = runs.iter().map(|run| {
            assert!(run[at].name == metric.name, "a subject gives the same figures each time");
            run[at].value
        });
        let values: Vec<f64> = values.collect();
        let others = first
            .iter()
            .map(|run| run.iter().find(|other| other.name == metric.name).map(|other| other.value));
        let others: Option<Vec<f64>> = others.collect();
        MeasuredMetric {
            name: metric.name.to_owned(),
            unit: metric.unit.to_owned(),
            ratio: others.and_then(|others| Spread::of_ratios(&values, &others)),
            spread: Spread::of(values).expect("there is a run"),
        }
    });
    all.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arguments(only: Option<&str>) -> Arguments {
        let only = only.map(str::to_owned);
        Arguments { runs: 3, seconds: 0.001, only, output: Output::Table, bench: false }
    }

    #[test]
    fn subjects_take_turns_and_are_compared_with_the_first() {
        let order = std::cell::RefCell::new(Vec::new());
        let subject = |name: &'static str, value: f64| {
            let order = &order;
            Subject::new(name, move |_| {
                order.borrow_mut().push(name);
                vec![Metric::new("rate", "/s", value)]
            })
        };
        let mut suite = Suite::new("a test", &arguments(None));
        suite.scenario("one", vec![subject("a", 2.0), subject("b", 3.0)]);
        assert_eq!(*order.borrow(), ["a", "b", "b", "a", "a", "b"]);
        let report = suite.report();
        let ratio = report.measured[1].metrics[0].ratio.as_ref();
        assert_eq!(ratio.map(|ratio| ratio.median), Some(1.5));
        let table = report.to_string();
        assert!(table.contains("rate /s") && table.contains("1.50"), "{table}");
        assert!(report.json().contains("\"subject\": \"b\""));
    }

    #[test]
    fn only_what_was_asked_for_is_measured() {
        let mut suite = Suite::new("a test", &arguments(Some("two")));
        let subject = || Subject::new("a", |_| vec![Metric::new("rate", "/s", 1.0)]);
        suite.scenario("one", vec![subject()]);
        suite.scenario("two", vec![subject()]);
        assert_eq!(suite.report().measured.len(), 1);
    }
}
