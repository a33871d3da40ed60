//! The discovery commands of Redis Sentinel, so that a client that is configured for it finds the
//! service's stable endpoints.
//!
//! Invariant: the endpoints do not change in a failover, so no `+switch-master` is ever published.

use pontoon_engine::command::{Args, CommandError, help, table};
use pontoon_resp::ReplyBuffer;

use super::config;
use crate::dispatch::{Exec, Handler};
use crate::endpoints::{Endpoints, split};

pub(super) const COMMANDS: &[(&str, Handler)] = &[
    ("sentinel|get-master-addr-by-name", primary_address),
    ("sentinel|help", help),
    ("sentinel|master", primary),
    ("sentinel|masters", primaries),
    ("sentinel|replicas", replicas),
    ("sentinel|sentinels", sentinels),
    ("sentinel|slaves", replicas),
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

/// Returns the service endpoint or, if the node knows none, the primary's own address.
fn service_address(exec: &Exec<'_>) -> Result<String, CommandError> {
    let endpoints = Endpoints::of(exec);
    let configured = endpoints.service();
    let view = exec.server.view.borrow();
    let announced = view.leader.as_ref().map(|leader| leader.announced.as_str());
    configured.or(announced).map(String::from).ok_or(NO_PRIMARY)
}

fn primary_address(
    exec: &mut Exec<'_>,
    _: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let address = service_address(exec)?;
    let (host, port) = split(&address);
    out.array(2);
    out.bulk(host.as_bytes());
    out.bulk(port.to_string().as_bytes());
    Ok(())
}

fn primary(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    write_primary(exec, args[2], &service_address(exec)?, out);
    Ok(())
}

fn primaries(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    refuse_probe(exec)?;
    let address = service_address(exec)?;
    let name = config::shown(exec.server, exec.core, "sentinel-name");
    out.array(1);
    write_primary(exec, name.as_bytes(), &address, out);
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

fn write_primary(exec: &Exec<'_>, name: &[u8], address: &str, out: &mut ReplyBuffer) {
    let has_replica = Endpoints::of(exec).replica().is_some();
    let details = [
        ("num-slaves", if has_replica { "1" } else { "0" }),
        ("num-other-sentinels", "0"),
        ("quorum", "1"),
        ("config-epoch", "0"),
    ];
    write_instance(out, name, address, "master", &details);
}

fn replicas(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let endpoints = Endpoints::of(exec);
    let Some(address) = endpoints.replica() else {
        out.array(0);
        return Ok(());
    };

    let service = service_address(exec)?;
    let (host, port) = split(&service);
    let port = port.to_string();
    let details = [
        ("master-link-status", "ok"),
        ("master-host", host),
        ("master-port", &port),
        ("slave-priority", "100"),
    ];
    out.array(1);
    write_instance(out, address.as_bytes(), address, "slave", &details);
    Ok(())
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
