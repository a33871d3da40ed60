//! Accounts, the transactions on them, and the record of their outcomes.
//!
//! An account is a balance, and a list of the transactions that have changed it. The balances add
//! up to zero. Each of a few tokens is in exactly one account's purse.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use pontoon_resp::{Value, slot};
use pontoon_testkit::serializability::{List, Outcome as Verdict, Transaction};

use crate::shards::clients::{Client, Outcome, Shared};

/// The shard of each account while the service has two shards, and while it has three.
const PLACES: [[u16; 2]; 6] = [[0, 0], [0, 0], [1, 1], [1, 1], [0, 2], [1, 2]];
pub(super) const ACCOUNTS: usize = PLACES.len();
const TOKENS: usize = 2 * ACCOUNTS;

/// Reads one account and changes two. Without declared keys, it finds them among its arguments.
///
/// It also reads one of its own writes. Some runs catch the error of a command whose reply they
/// discard, and would corrupt a list if they went on after that command.
const SCRIPT: &str = "local keys, id = #KEYS > 0 and KEYS or ARGV, ARGV[#ARGV] \
    local seen = redis.call('LRANGE', keys[1], 0, -1) \
    redis.call('RPUSH', keys[2], id) redis.call('DECRBY', keys[3], id) \
    redis.call('RPUSH', keys[4], id) redis.call('INCRBY', keys[5], id) \
    if id % 4 == 0 then pcall(function() \
        redis.call('INCR', keys[2]) redis.call('RPUSH', keys[2], 'unreachable') end) end \
    return redis.call('LINDEX', keys[4], -1) == id and {seen} or 'lost'";

/// The list of each account.
pub(super) type Statement = Vec<List>;

/// A transaction on the accounts with these numbers. A pair is the two sides of a transfer.
#[derive(Debug, Clone, Copy)]
pub(super) enum Operation {
    Read(usize),
    Append(usize),
    ReadBoth([usize; 2]),
    Audit,
    Transfer([usize; 2]),
    ReadAndTransfer(usize, [usize; 2], Method),
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Method {
    Multi,
    Watch,
    Script,
    UndeclaredKeys,
}

impl Operation {
    /// The accounts that it reads, and those that it changes.
    fn accounts(self) -> (Vec<usize>, Vec<usize>) {
        match self {
            Operation::Read(account) => (vec![account], vec![]),
            Operation::Append(account) => (vec![], vec![account]),
            Operation::ReadBoth(pair) => (pair.into(), vec![]),
            Operation::Audit => ((0..ACCOUNTS).collect(), vec![]),
            Operation::Transfer(pair) => (vec![], pair.into()),
            Operation::ReadAndTransfer(read, pair, _) => (vec![read], pair.into()),
        }
    }

    /// The name under which its commits are counted.
    fn event(self) -> &'static str {
        match self {
            Operation::Read(_) | Operation::Append(_) => "single-keys",
            Operation::ReadBoth(_) => "bank-reads",
            Operation::Audit => "audits",
            Operation::Transfer(_) | Operation::ReadAndTransfer(.., Method::Multi) => "bank-writes",
            Operation::ReadAndTransfer(.., Method::Watch) => "watches",
            Operation::ReadAndTransfer(.., Method::Script) => "scripts",
            Operation::ReadAndTransfer(.., Method::UndeclaredKeys) => "undeclared",
        }
    }
}

pub(super) struct Bank {
    pub shared: Rc<Shared>,
    /// The hash tag of each account.
    tags: [String; ACCOUNTS],
    pub history: RefCell<Vec<Transaction>>,
    /// The clients of the workload that have no request, and the number of the others.
    pub idle: RefCell<Vec<Client>>,
    pub busy: Cell<usize>,
}

impl Bank {
    pub(super) fn new(shared: &Rc<Shared>) -> Bank {
        let mut candidates = (0..1000).map(|number| format!("{{{number}}}"));
        let place_of = |tag: &str| [2, 3].map(|of| slot::shard_of(slot::of(tag.as_bytes()), of));
        let tags = PLACES.map(|place| candidates.find(|tag| place_of(tag) == place));
        for event in super::REQUIRED_COVERAGE {
            shared.add(event, 0);
        }

        Bank {
            shared: shared.clone(),
            tags: tags.map(|tag| tag.expect("each place has slots")),
            history: RefCell::default(),
            idle: RefCell::default(),
            busy: Cell::default(),
        }
    }

    pub(super) fn key(&self, account: usize, name: &str) -> String {
        format!("{}{name}", self.tags[account])
    }

    pub(super) fn is_idle(&self) -> bool {
        self.busy.get() == 0
    }

    /// Hands out the tokens.
    pub(super) async fn open(self: Rc<Self>, is_async: bool) {
        let mut client = Client::new(&self.shared, false);
        for account in 0..ACCOUNTS {
            let purse = self.key(account, "purse");
            let fill = [
                format!("DEL {purse}"),
                format!("RPUSH {purse} {account} {}", ACCOUNTS + account),
            ];
            while self.exec(&mut client, &fill).await.is_err() {}
        }

        if is_async {
            let request = "CONFIG SET durability async";
            while client.ask(request.into()).await.is_none() {}
        }
    }

    /// Repeats an audit until it succeeds.
    pub(super) async fn final_audit(self: Rc<Self>, mut client: Client) -> Statement {
        loop {
            if let Some(statement) = self.perform(&mut client, Operation::Audit).await {
                return statement;
            }
            self.shared.pause(40).await;
        }
    }

    /// Records an operation, and returns the lists that it has read if it has committed. If it is
    /// cancelled, its outcome stays unknown.
    pub(super) async fn perform(&self, client: &mut Client, op: Operation) -> Option<Vec<List>> {
        let shared = &self.shared;
        let (reads, appends) = op.accounts();
        let id = self.history.borrow().len();
        shared.trace.record(|| format!("{id} starts: {op:?}"));
        self.history.borrow_mut().push(Transaction {
            call: shared.now(),
            outcome: Verdict::Unknown,
            reads: Vec::new(),
            appends,
        });

        let result = self.send(client, id, op).await;
        let mut history = self.history.borrow_mut();
        let replies = match result {
            Ok(replies) => replies,
            Err(verdict) => {
                history[id].outcome = verdict;
                shared.trace.record(|| format!("{id} is {verdict:?}"));
                let is_aborted = verdict == Verdict::Aborted;
                shared.count(if is_aborted { "aborted" } else { "unknown" });
                return None;
            }
        };

        let lists: Vec<List> = replies[..reads.len()].iter().map(list_of).collect();
        let newest: Vec<_> = lists.iter().map(|list| list.last()).collect();
        shared.trace.record(|| format!("{id} commits: {newest:?}"));
        shared.count(op.event());
        history[id].outcome = Verdict::Committed(shared.now());
        history[id].reads = reads.into_iter().zip(lists.clone()).collect();
        Some(lists)
    }

    /// Returns the replies to an operation, which start with the lists that it has read.
    async fn send(
        &self,
        client: &mut Client,
        id: usize,
        op: Operation,
    ) -> Result<Vec<Value>, Verdict> {
        let read = |account| format!("LRANGE {} 0 -1", self.key(account, "list"));
        let append = |account| format!("RPUSH {} {id}", self.key(account, "list"));
        let transfer = |[from, to]: [usize; 2]| {
            vec![
                append(from),
                format!("DECRBY {} {id}", self.key(from, "balance")),
                append(to),
                format!("INCRBY {} {id}", self.key(to, "balance")),
            ]
        };

        match op {
            Operation::Read(account) => Ok(vec![last_reply(client, &[read(account)]).await?]),
            Operation::Append(account) => Ok(vec![last_reply(client, &[append(account)]).await?]),
            Operation::ReadBoth(pair) => self.exec(client, &pair.map(read)).await,
            Operation::Audit => self.audit(client, id).await,
            Operation::Transfer(pair) => self.exec(client, &transfer(pair)).await,
            Operation::ReadAndTransfer(account, pair, Method::Multi) => {
                let commands = [vec![read(account)], transfer(pair)].concat();
                self.exec(client, &commands).await
            }
            Operation::ReadAndTransfer(account, pair, Method::Watch) => {
                let watch = format!("WATCH {}", self.key(account, "list"));
                client.ask(watch).await.ok_or(Verdict::Aborted)?;
                let seen = client.ask(read(account)).await.ok_or(Verdict::Aborted)?;
                self.exec(client, &transfer(pair)).await?;
                Ok(vec![seen])
            }
            Operation::ReadAndTransfer(account, pair, method) => {
                let request = self.script_call(account, pair, method, id);
                self.elements(last_reply(client, &[request]).await?)
            }
        }
    }

    fn script_call(&self, read: usize, pair: [usize; 2], method: Method, id: usize) -> String {
        let mut keys = vec![self.key(read, "list")];
        for account in pair {
            keys.extend(["list", "balance"].map(|name| self.key(account, name)));
        }

        let declared = keys.len() * usize::from(method == Method::Script);
        // Spaces separate the words of a request.
        let script = SCRIPT.replace(' ', "\t");
        format!("EVAL {script} {declared} {} {id}", keys.join(" "))
    }

    /// Reads everything, and checks the balances and the tokens.
    async fn audit(&self, client: &mut Client, id: usize) -> Result<Vec<Value>, Verdict> {
        let mut commands = Vec::new();
        for form in ["LRANGE {}list 0 -1", "LRANGE {}purse 0 -1", "GET {}balance"] {
            commands.extend(self.tags.iter().map(|tag| form.replace("{}", tag)));
        }
        let replies = self.exec(client, &commands).await?;

        let (purses, balances) = replies[ACCOUNTS..].split_at(ACCOUNTS);
        let total: i64 = balances.iter().filter_map(number_of::<i64>).sum();
        let mut tokens: List = purses.iter().flat_map(list_of).collect();
        tokens.sort_unstable();
        if total != 0 || !tokens.iter().copied().eq(0..TOKENS) {
            self.shared.violate(format!(
                "whole: audit {id} finds a total of {total}, and the tokens {tokens:?}"
            ));
        }
        Ok(replies)
    }

    /// Runs commands as a transaction, and returns their replies.
    pub(super) async fn exec(
        &self,
        client: &mut Client,
        commands: &[String],
    ) -> Result<Vec<Value>, Verdict> {
        // If MULTI were rejected within the pipeline, the commands would run by themselves.
        client.ask("MULTI".into()).await.ok_or(Verdict::Aborted)?;
        let mut requests = commands.to_vec();
        requests.push("EXEC".into());
        self.elements(last_reply(client, &requests).await?)
    }

    fn elements(&self, reply: Value) -> Result<Vec<Value>, Verdict> {
        match reply {
            Value::NullArray => Err(Verdict::Aborted),
            Value::Array(all) if all.iter().all(|reply| reply.as_error().is_none()) => Ok(all),
            other => {
                self.shared.violate(format!("reply: {other:?}"));
                Err(Verdict::Unknown)
            }
        }
    }
}

async fn last_reply(client: &mut Client, requests: &[String]) -> Result<Value, Verdict> {
    match client.send(requests).await.pop() {
        Some(Outcome::Replied(reply)) => Ok(reply),
        Some(Outcome::Rejected) => Err(Verdict::Aborted),
        Some(Outcome::Unknown) | None => Err(Verdict::Unknown),
    }
}

fn number_of<T: std::str::FromStr>(reply: &Value) -> Option<T> {
    std::str::from_utf8(reply.as_bytes()?).ok()?.parse().ok()
}

/// A malformed element becomes a number that every check rejects.
fn list_of(reply: &Value) -> List {
    let elements = reply.as_slice().unwrap_or(std::slice::from_ref(reply));
    let number = |element| number_of(element).unwrap_or(usize::MAX);
    elements.iter().map(number).collect()
}
