//! The reader's state machine: keeps the open requests, and passes their queries and answers on.

use std::collections::{BTreeMap, BTreeSet};

use proto_base::limits::BLOCK_SIZE;

use super::measure::Measure;
use super::queries::{Answer, Queries, Query};
use super::read::Read;
use super::survey::Survey;
use super::{Input, Output, ReadError, Source};

#[derive(Debug)]
enum Work {
    Read(Read),
    Survey(Survey),
    Measure(Measure),
}

#[derive(Debug)]
struct Request {
    work: Work,
    unanswered: usize,
}

/// See the [module's description](super). Times are in milliseconds.
#[derive(Debug, Default)]
pub struct Reader {
    sources: Vec<Source>,
    requests: BTreeMap<u64, Request>,
    queries: Queries,
}

impl Reader {
    /// # Panics
    /// If a range does not consist of whole blocks.
    pub fn step(&mut self, now: u64, input: Input, out: &mut Vec<Output>) {
        let whole_blocks = |start: u64, end: u64| {
            assert!(
                start.is_multiple_of(BLOCK_SIZE) && end.is_multiple_of(BLOCK_SIZE),
                "a reader takes whole blocks"
            );
            start..end
        };
        match input {
            Input::Sources(sources) => self.follow(now, sources, out),
            Input::Read { id, offset, len } => {
                self.submit(
                    now,
                    id,
                    Work::Read(Read::new(whole_blocks(offset, offset + u64::from(len)))),
                    out,
                );
            }
            Input::Mapped { id, bytes } => {
                self.submit(
                    now,
                    id,
                    Work::Survey(Survey::new(whole_blocks(bytes.start, bytes.end), None)),
                    out,
                );
            }
            Input::Changes { id, since, bytes } => {
                self.submit(
                    now,
                    id,
                    Work::Survey(Survey::new(
                        whole_blocks(bytes.start, bytes.end),
                        Some(since),
                    )),
                    out,
                );
            }
            Input::Measure { id } => self.submit(now, id, Work::Measure(Measure::default()), out),
            Input::Cancel { id } => {
                self.requests.remove(&id);
                self.queries.cancel(id);
            }
            Input::Link(input) => self.queries.on_link(now, &self.sources, input),
            Input::Tick => self.queries.tick(now),
        }
        while let Some((id, query, answer)) = self.queries.poll(now, &self.sources, out) {
            self.on_answer(now, id, query, answer, out);
        }
    }

    /// Whether no request is open.
    pub fn is_idle(&self) -> bool {
        self.requests.is_empty()
    }

    /// The requests that have waited since the time `since` for a mirror of which no replica has
    /// served anything in that time. The reader itself never gives up (R12).
    pub fn stalled(&self, since: u64) -> BTreeSet<u64> {
        self.queries.stalled(since)
    }

    fn follow(&mut self, now: u64, sources: Vec<Source>, out: &mut Vec<Output>) {
        let is_same_chain = sources.len() == self.sources.len()
            && sources
                .iter()
                .zip(&self.sources)
                .all(|(new, old)| new.has_contents_of(old));
        self.sources = sources;
        self.queries.follow(&self.sources, out);
        if !is_same_chain {
            let ids: Vec<u64> = self.requests.keys().copied().collect();
            for id in ids {
                self.start(now, id, out);
            }
        }
    }

    fn submit(&mut self, now: u64, id: u64, work: Work, out: &mut Vec<Output>) {
        self.requests.insert(
            id,
            Request {
                work,
                unanswered: 0,
            },
        );
        self.start(now, id, out);
    }

    /// Starts a request, or starts it again.
    fn start(&mut self, now: u64, id: u64, out: &mut Vec<Output>) {
        self.queries.cancel(id);
        let (Some(request), Some(top)) = (self.requests.get_mut(&id), self.sources.first()) else {
            return;
        };
        request.unanswered = 0;
        let mut asks = Vec::new();
        let result = match &mut request.work {
            Work::Read(read) => read.start(&self.sources, &mut asks),
            Work::Survey(survey) => survey.start(&self.sources, &mut asks),
            Work::Measure(measure) => {
                measure.start(top, &mut asks);
                Ok(())
            }
        };
        self.advance(now, id, result.map(|()| asks), out);
    }

    fn on_answer(
        &mut self,
        now: u64,
        id: u64,
        query: Query,
        answer: Answer,
        out: &mut Vec<Output>,
    ) {
        let Some(request) = self.requests.get_mut(&id) else {
            return;
        };
        request.unanswered -= 1;
        let mut asks = Vec::new();
        let result = match &mut request.work {
            Work::Read(read) => read.on_answer(&self.sources, query, answer, &mut asks),
            Work::Survey(survey) => survey.on_answer(query, answer),
            Work::Measure(measure) => measure.on_answer(&self.sources[0], query, answer, &mut asks),
        };
        self.advance(now, id, result.map(|()| asks), out);
    }

    /// Asks a request's further queries. Ends the request if it has failed, or if no query is left.
    fn advance(
        &mut self,
        now: u64,
        id: u64,
        asks: Result<Vec<Query>, ReadError>,
        out: &mut Vec<Output>,
    ) {
        let request = self.requests.get_mut(&id).expect("the request is open");
        let result = asks.map(|asks| {
            request.unanswered += asks.len();
            for query in asks {
                self.queries.ask(now, id, query);
            }
        });
        if result.is_ok() && request.unanswered > 0 {
            return;
        }
        self.queries.cancel(id);
        out.push(
            match self.requests.remove(&id).expect("the request is open").work {
                Work::Read(read) => Output::Read {
                    id,
                    result: result.map(|()| read.finish()),
                },
                Work::Survey(survey) => Output::Mapped {
                    id,
                    result: result.map(|()| survey.finish(&self.sources)),
                },
                Work::Measure(measure) => Output::Measured {
                    id,
                    result: result.map(|()| measure.finish()),
                },
            },
        );
    }
}
