//! The discovery commands of Redis Sentinel, so that a client that is configured for it finds the
//! service's stable endpoints.
//!
//! The Sentinel port of `pontoon server` gives the same replies about its own [`Instances`].
//!
//! Invariant: the endpoints do not change in a failover, so no `+switch-master` is published here.

use pontoon_engine::command::{Args, CommandError, help, table};
use pontoon_resp::ReplyBuffer;

use super::config;
use crate::dispatch::{Exec, Handler};
use crate::endpoints::{Endpoints, split};

pub(super) const COMMANDS: &[(&str, Handler)] = &[
    ("sentinel|get-master-addr-by-name", describe),
    ("sentinel|help", help),
    ("sentinel|master", describe),
    ("sentinel|masters", primaries),
    ("sentinel|replicas", describe),
    ("sentinel|sentinels", sentinels),
    ("sentinel|slaves", describe),
];

const NO_PRIMARY: CommandError =
    CommandError::new("MASTERDOWN no primary is known at this moment: try again");
const NO_SENTINEL: CommandError = CommandError::new(
    "ERR this server is not a Sentinel; connect StackExchange.Redis without a service name",
);
const NEEDS_INFO: CommandError = CommandError::new(
    "NOPERM SENTINEL MASTERS needs the permission +info, or a driver that sends CLIENT SETINFO",
);
/// The library name of StackExchange.Redis, which is also part of its default client name.
const STACK_EXCHANGE: &str = "SE.Redis";

/// The servers that a Sentinel knows, each as `host:port`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Instances {
    pub primary: String,
    pub replicas: Vec<String>,
    pub other_sentinels: Vec<String>,
}

impl Instances {
    /// The service's endpoints. If the node knows none, the primary's own address stands in.
    fn of(exec: &Exec<'_>) -> Result<Instances, CommandError> {
        let endpoints = Endpoints::of(exec);
        let view = exec.server.view.borrow();
        let announced = view.leader.as_ref().map(|leader| leader.announced.as_str());
        Ok(Instances {
            primary: endpoints.service().or(announced).ok_or(NO_PRIMARY)?.into(),
            replicas: Vec::from_iter(endpoints.replica().map(String::from)),
            other_sentinels: Vec::new(),
        })
    }

    /// Replies to a subcommand about the master `name`. Returns false if it is another subcommand.
    pub fn reply(&self, subcommand: &[u8], name: &[u8], out: &mut ReplyBuffer) -> bool {
        let (host, port) = split(&self.primary);
        let port = port.to_string();
        match &subcommand.to_ascii_lowercase()[..] {
            b"get-master-addr-by-name" | b"get-primary-addr-by-name" => {
                out.array(2);
                out.bulk(host.as_bytes());
                out.bulk(port.as_bytes());
            }
            b"master" | b"primary" => self.write_primary(name, out),
            b"masters" | b"primaries" => {
                out.array(1);
                self.write_primary(name, out);
            }
            b"replicas" | b"slaves" => {
                let details = [
                    ("master-link-status", "ok"),
                    ("master-host", host),
                    ("master-port", &port),
                    ("slave-priority", "100"),
                ];
                write_instances(out, &self.replicas, "slave", &details);
            }
            b"sentinels" => write_instances(out, &self.other_sentinels, "sentinel", &[]),
            _ => return false,
        }
        true
    }

    fn write_primary(&self, name: &[u8], out: &mut ReplyBuffer) {
        let replicas = self.replicas.len().to_string();
        let sentinels = self.other_sentinels.len().to_string();
        let details = [
            ("num-slaves", replicas.as_str()),
            ("num-other-sentinels", &sentinels),
            ("quorum", "1"),
            ("config-epoch", "0"),
        ];
        write_instance(out, name, &self.primary, "master", &details);
    }
}

fn describe(
    exec: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    Instances::of(exec)?.reply(args[1], args[2], out);
    Ok(())
}

fn primaries(
    exec: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    refuse_probe(exec)?;
    let name = config::shown(exec.server, exec.core, "sentinel-name");
    Instances::of(exec)?.reply(args[1], name.as_bytes(), out);
    Ok(())
}

/// StackExchange.Redis sends SENTINEL MASTERS to every server. If that succeeds, it takes the
/// server for a Sentinel, unless INFO corrects it. Its older versions do not name themselves.
fn refuse_probe(exec: &mut Exec<'_>) -> Result<(), CommandError> {
    let about = exec.session.client.about.lock();
    if about.lib_name.contains(STACK_EXCHANGE) || about.name.contains(STACK_EXCHANGE) {
        return Err(NO_SENTINEL);
    }
    if !about.lib_name.is_empty() || exec.session.login.is_admin {
        return Ok(());
    }

    let info: Args<'_> = &[b"INFO", b"server"];
    let spec = table::resolve(info).map_err(|_| NEEDS_INFO)?;
    let allowed =
        exec.session
            .login
            .identity
            .authorize(&exec.core.users, spec, info, exec.session.db);
    allowed.map_err(|_| NEEDS_INFO)
}

fn write_instances(out: &mut ReplyBuffer, all: &[String], role: &str, details: &[(&str, &str)]) {
    out.array(all.len());
    for address in all {
        write_instance(out, address.as_bytes(), address, role, details);
    }
}

fn write_instance(
    out: &mut ReplyBuffer,
    name: &[u8],
    address: &str,
    role: &str,
    details: &[(&str, &str)],
) {
    let (host, port) = split(address);
    let port = port.to_string();
    let common = [
        ("ip", host),
        ("port", &port),
        ("runid", ""),
        ("flags", role),
        ("role-reported", role),
    ];

    out.map(1 + common.len() + details.len());
    out.bulk(b"name");
    out.bulk(name);
    for (field, value) in common.iter().chain(details) {
        out.bulk(field.as_bytes());
        out.bulk(value.as_bytes());
    }
}

fn sentinels(_: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    out.array(0);
    Ok(())
}

fn help(_: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let subcommands = [
        (
            "GET-MASTER-ADDR-BY-NAME <name>",
            "Return the host and port of the service endpoint, for any name.",
        ),
        ("MASTER <name>", "Describe the service endpoint."),
        (
            "MASTERS",
            "List the service endpoint under the name in the setting sentinel-name.",
        ),
        ("REPLICAS <name>", "List the replica endpoint."),
        ("SENTINELS <name>", "Return an empty list."),
        ("SLAVES <name>", "Same as REPLICAS."),
    ];
    help::reply(out, "SENTINEL", &subcommands);
    Ok(())
}
