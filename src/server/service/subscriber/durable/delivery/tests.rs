//! Runs [`Delivery`] against a model of a destination, in virtual time.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

const LINE_BYTES: u64 = 100;
const TIMEOUT: Duration = Duration::from_secs(30);
const ROUND_TRIP: Duration = Duration::from_millis(100);
/// Line `n` writes the value `n` to the point `n % POINTS`.
const POINTS: u64 = 37;

/// How a destination responds to a request with invalid lines.
#[derive(Debug, Clone, Copy, Default)]
enum Rejection {
    #[default]
    Partial,
    NamesEveryLine,
    NamesOneLine,
    Unexplained,
    /// One shard reports them. The valid lines are in another, which fails or stores them late.
    HidesOtherShard,
    Oversized,
}

/// What happens to a request, whatever its lines are.
#[derive(Debug, Clone, Copy)]
enum Fault {
    None,
    Unreachable,
    Unauthorized,
    /// The connection breaks, and the lines are stored just after the next request that succeeds.
    StoredLate,
    /// The same, but a proxy responds with 504.
    GatewayTimeout,
}

#[derive(Default)]
struct Model {
    lines: u64,
    invalid: Vec<u64>,
    rejection: Rejection,
    body_lines_max: Option<u64>,
    /// The number of initial requests that get 400, as for a wrong URL.
    misconfigured_requests: usize,
    faults: Vec<Fault>,
    values: BTreeMap<u64, u64>,
    late_copies: Vec<Range<u64>>,
    requests: usize,
    lines_sent: u64,
    rejected: u64,
    time: Duration,
}

impl Model {
    fn store(&mut self, lines: Range<u64>) {
        self.values.extend(lines.filter(|line| !self.invalid.contains(line)).map(|it| (it % POINTS, it)));
    }

    fn respond(&mut self, lines: Range<u64>) -> Outcome {
        let (count, fault) = (lines.end - lines.start, self.faults.get(self.requests).copied());
        (self.requests, self.lines_sent) = (self.requests + 1, self.lines_sent + count);
        let invalid = self.invalid.iter().filter(|line| lines.contains(line)).count() as u64;
        match (fault.unwrap_or(Fault::None), self.rejection) {
            _ if self.requests <= self.misconfigured_requests => Outcome::Refused { invalid: 0 },
            (Fault::Unreachable, _) => Outcome::Unsent,
            (Fault::Unauthorized, _) => Outcome::Failed { retry_after: Duration::ZERO },
            (Fault::StoredLate, _) => {
                self.late_copies.push(lines);
                Outcome::Lost
            }
            (Fault::GatewayTimeout, _) => {
                self.late_copies.push(lines);
                Outcome::Failed { retry_after: Duration::ZERO }
            }
            _ if self.body_lines_max.is_some_and(|max| count > max) => Outcome::TooLarge,
            (_, Rejection::NamesEveryLine) if invalid > 0 => Outcome::Refused { invalid },
            (_, Rejection::NamesOneLine) if invalid > 0 => Outcome::Refused { invalid: 1 },
            (_, Rejection::Unexplained) if invalid > 0 => Outcome::Refused { invalid: 0 },
            (_, Rejection::Oversized) if invalid > 0 => Outcome::TooLarge,
            (_, Rejection::HidesOtherShard) if invalid > 0 => {
                if invalid < count && self.requests.is_multiple_of(3) {
                    self.late_copies.push(lines);
                }
                Outcome::PartialInShard { rejected: invalid }
            }
            _ => {
                self.store(lines);
                Outcome::Delivered { rejected: invalid }
            }
        }
    }

    /// Delivers all lines, and checks the final values and the count of rejected lines.
    fn run(mut self) -> Self {
        let mut delivery = Delivery::new(0..0, TIMEOUT);
        while delivery.next_line() < self.lines {
            assert!(self.requests < 100_000, "the delivery is stuck at line {}", delivery.next_line());
            let request = delivery.plan(self.lines, LINE_BYTES);
            let lines = match request.clone() {
                Request::Lines { lines, .. } => lines,
                Request::Witness { is_too_large: true, .. } if delivery.next_line() + 1 == self.lines => 0..0,
                Request::Witness { turn, .. } => {
                    let line = self.lines - 1 - turn % (self.lines - 1 - delivery.next_line()).max(1);
                    line..line + 1
                }
            };
            let outcome = self.respond(lines);
            self.time += ROUND_TRIP;
            match delivery.record(&request, outcome, ROUND_TRIP) {
                Step::Passed { rejected, pause } => {
                    (self.rejected, self.time) = (self.rejected + rejected, self.time + pause);
                    assert!(self.late_copies.is_empty() || !pause.is_zero(), "no pause for a late copy");
                    std::mem::take(&mut self.late_copies).into_iter().for_each(|copy| self.store(copy));
                }
                Step::Narrow => {}
                Step::Retry { after } => self.time += after,
            }
        }
        let valid = (0..self.lines).filter(|line| !self.invalid.contains(line));
        assert_eq!(self.values, valid.map(|line| (line % POINTS, line)).collect());
        assert_eq!(self.rejected, self.invalid.len() as u64);
        self
    }
}

fn rejections() -> impl Strategy<Value = Rejection> {
    use Rejection::*;
    prop::sample::select(
        &[Partial, NamesEveryLine, NamesOneLine, Unexplained, HidesOtherShard, Oversized][..],
    )
}

fn faults() -> impl Strategy<Value = Vec<Fault>> {
    use Fault::*;
    let faults = &[None, None, None, Unreachable, Unauthorized, StoredLate, GatewayTimeout][..];
    prop::collection::vec(prop::sample::select(faults), 0..200)
}

proptest! {
    #[test]
    fn valid_lines_arrive_in_order_and_only_invalid_ones_are_rejected(
        lines in prop_oneof![1..60_u64, 60..6000_u64],
        invalid in prop::collection::btree_set(prop_oneof![0..60_u64, 0..6000_u64], 0..30),
        rejection in rejections(),
        body_lines_max in prop::option::of(1..500_u64),
        misconfigured_requests in prop_oneof![Just(0), 0..60_usize],
        faults in faults(),
    ) {
        // Without a later valid line there is no witness, and the delivery waits for one.
        let invalid = invalid.into_iter().filter(|line| line + 1 < lines).collect();
        let model = Model { lines, invalid, rejection, faults, ..Model::default() };
        Model { body_lines_max, misconfigured_requests, ..model }.run();
    }
}

#[test]
fn requests_grow_to_their_limit() {
    let lines = 10 * SIZE_MAX / LINE_BYTES;
    assert_eq!(Model { lines, ..Model::default() }.run().requests, 14);
}

#[test]
fn oversized_last_line_is_rejected() {
    Model { lines: 9, invalid: vec![8], rejection: Rejection::Oversized, ..Model::default() }.run();
}

#[test]
fn witness_for_a_size_is_no_evidence_for_another_refusal() {
    let mut delivery = Delivery::new(0..0, TIMEOUT);
    for outcome in [Outcome::TooLarge, Outcome::Delivered { rejected: 0 }, Outcome::Refused { invalid: 0 }] {
        assert_eq!(delivery.record(&delivery.plan(1, LINE_BYTES), outcome, ROUND_TRIP), Step::Narrow);
    }
}

#[test]
fn few_requests_probe_a_body_limit() {
    let model = Model { lines: 100_000, body_lines_max: Some(700), ..Model::default() }.run();
    assert!(model.requests < 170 && model.lines_sent < 112_000, "{} {}", model.requests, model.lines_sent);
}

#[test]
fn invalid_lines_cost_few_requests_and_no_waiting() {
    let check = |rejection, step, requests_max, lines_sent_max| {
        let invalid = (0..10_000).step_by(step).collect();
        let model = Model { lines: 10_001, invalid, rejection, ..Model::default() }.run();
        let cost = format!("{rejection:?}: {} requests with {} lines", model.requests, model.lines_sent);
        assert!(model.requests <= requests_max && model.lines_sent <= lines_sent_max, "{cost}");
        assert_eq!(model.time, ROUND_TRIP * model.requests as u32, "{cost}");
    };
    check(Rejection::Partial, 100, 3, 10_001);
    check(Rejection::NamesOneLine, 100, 1200, 35_000);
    check(Rejection::NamesEveryLine, 1, 30, 20_000);
}

#[test]
fn failures_back_off_to_their_limits() {
    let check = |outcome, expected_ms: [u128; 8]| {
        let mut delivery = Delivery::new(0..0, TIMEOUT);
        let waits = [(); 8].map(|()| match delivery.record(&delivery.plan(9, 1), outcome, ROUND_TRIP) {
            Step::Retry { after } => after.as_millis(),
            step => panic!("{step:?}"),
        });
        assert_eq!(waits, expected_ms, "{outcome:?}");
    };
    let failed = |seconds| Outcome::Failed { retry_after: Duration::from_secs(seconds) };
    check(Outcome::Unsent, [200, 400, 800, 1600, 2000, 2000, 2000, 2000]);
    check(failed(0), [200, 400, 800, 1600, 3200, 6400, 10_000, 10_000]);
    check(failed(5), [5000, 5000, 5000, 5000, 5000, 6400, 10_000, 10_000]);
    check(failed(u64::MAX), [60_000; 8]);
}

#[test]
fn new_sender_pauses_for_the_request_of_its_predecessor() {
    let mut delivery = Delivery::new(5..90, TIMEOUT);
    let request = delivery.plan(90, LINE_BYTES);
    assert_eq!(request, Request::Lines { lines: 5..6, bytes: LINE_BYTES });
    let step = delivery.record(&request, Outcome::Delivered { rejected: 0 }, ROUND_TRIP);
    assert_eq!(step, Step::Passed { rejected: 0, pause: PAUSE_MIN });
    assert_eq!(delivery.plan(90, LINE_BYTES), Request::Lines { lines: 6..90, bytes: 84 * LINE_BYTES });
}
