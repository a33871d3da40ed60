//! The COMMAND command: reports the command table to tools, drivers and proxies.

use pontoon_engine::command::args::is;
use pontoon_engine::command::help;
use pontoon_engine::command::table::{
    self, Argument, Begin, Categories, Find, Flags, KeySpec, Spec, key,
};
use pontoon_engine::command::{Args, CommandError};
use pontoon_resp::ReplyBuffer;
use pontoon_resp::glob;

use crate::dispatch::{Exec, Handler};

pub(crate) const COMMANDS: &[(&str, Handler)] = &[
    ("command", |_, _, out| write_all_commands(out)),
    ("command|count", count),
    ("command|info", info),
    ("command|list", list),
    ("command|getkeys", |_, args, out| getkeys(args, out, false)),
    ("command|getkeysandflags", |_, args, out| {
        getkeys(args, out, true)
    }),
    ("command|docs", docs),
    ("command|help", help),
];

fn top_level_specs() -> impl Iterator<Item = &'static Spec> {
    table::all().filter(|spec| spec.container.is_none())
}

fn write_all_commands(out: &mut ReplyBuffer) -> Result<(), CommandError> {
    out.array(top_level_specs().count());
    top_level_specs().for_each(|spec| write_command(spec, out));
    Ok(())
}

fn count(_: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    out.len_int(top_level_specs().count());
    Ok(())
}

fn info(_: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    if args.len() == 2 {
        return write_all_commands(out);
    }
    out.array(args.len() - 2);
    for name in &args[2..] {
        match table::by_full_name(name) {
            Some(spec) => write_command(spec, out),
            None => out.null(),
        }
    }
    Ok(())
}

fn write_words<'a>(out: &mut ReplyBuffer, words: impl Iterator<Item = &'a str>, prefix: &str) {
    let words: Vec<&str> = words.collect();
    out.set(words.len());
    for word in words {
        out.simple(&format!("{prefix}{word}"));
    }
}

fn write_command(spec: &Spec, out: &mut ReplyBuffer) {
    out.array(10);
    out.bulk(spec.full_name.as_bytes());
    out.int(spec.arity.into());
    write_words(out, spec.flags.names(), "");
    let keys = spec.key_range();
    out.int(keys.first.into());
    out.int(keys.last.into());
    out.int(keys.step.into());
    write_words(out, spec.categories.names(), "@");

    out.set(spec.tips().len());
    spec.tips().iter().for_each(|tip| out.bulk(tip.as_bytes()));
    out.set(spec.key_specs.len());
    spec.key_specs.iter().for_each(|k| write_key_spec(k, out));

    let subcommands = spec.subcommands();
    if subcommands.is_empty() {
        out.set(0);
    } else {
        out.array(subcommands.len());
        subcommands.iter().for_each(|sub| write_command(sub, out));
    }
}

fn write_key_spec(spec: &KeySpec, out: &mut ReplyBuffer) {
    out.map(if spec.notes.is_empty() { 3 } else { 4 });
    if !spec.notes.is_empty() {
        out.bulk(b"notes");
        out.bulk(spec.notes.as_bytes());
    }
    out.bulk(b"flags");
    write_words(out, key::names(spec.flags), "");

    out.bulk(b"begin_search");
    match spec.begin {
        Begin::Unknown => write_typed_spec(out, "unknown", &[]),
        Begin::Index(at) => write_typed_spec(out, "index", &[("index", at.into())]),
        Begin::Keyword(word, from) => {
            out.map(2);
            out.bulk(b"type");
            out.bulk(b"keyword");
            out.bulk(b"spec");
            out.map(2);
            out.bulk(b"keyword");
            out.bulk(word.as_bytes());
            out.bulk(b"startfrom");
            out.int(from.into());
        }
    }

    out.bulk(b"find_keys");
    match spec.find {
        Find::Unknown => write_typed_spec(out, "unknown", &[]),
        Find::Range { last, step, limit } => write_typed_spec(
            out,
            "range",
            &[
                ("lastkey", last.into()),
                ("keystep", step.into()),
                ("limit", limit.into()),
            ],
        ),
        Find::Counted {
            count_at,
            first,
            step,
        } => write_typed_spec(
            out,
            "keynum",
            &[
                ("keynumidx", count_at.into()),
                ("firstkey", first.into()),
                ("keystep", step.into()),
            ],
        ),
    }
}

fn write_typed_spec(out: &mut ReplyBuffer, kind: &str, numbers: &[(&str, i64)]) {
    out.map(2);
    out.bulk(b"type");
    out.bulk(kind.as_bytes());
    out.bulk(b"spec");
    out.map(numbers.len());
    for (name, number) in numbers {
        out.bulk(name.as_bytes());
        out.int(*number);
    }
}

fn list(_: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let specs: Vec<&Spec> = match *args {
        [_, _] => table::all().collect(),
        [_, _, by, kind, value] if is(by, "filterby") => {
            let keep: Box<dyn Fn(&Spec) -> bool> = if is(kind, "module") {
                Box::new(|s| table::module_of(s).is_some_and(|module| is(value, module.name)))
            } else if is(kind, "aclcat") {
                let wanted = Categories::by_name(value);
                Box::new(move |s| wanted.is_some_and(|w| s.categories.contains(w)))
            } else if is(kind, "pattern") {
                Box::new(move |s| glob::matches_nocase(value, s.full_name.as_bytes()))
            } else {
                return Err(CommandError::SYNTAX);
            };
            table::all().filter(|s| keep(s)).collect()
        }
        _ => return Err(CommandError::SYNTAX),
    };

    out.array(specs.len());
    specs
        .iter()
        .for_each(|spec| out.bulk(spec.full_name.as_bytes()));
    Ok(())
}

fn getkeys(args: Args<'_>, out: &mut ReplyBuffer, flags: bool) -> Result<(), CommandError> {
    let args = &args[2..];
    let spec =
        table::resolve(args).map_err(|_| CommandError::new("ERR Invalid command specified"))?;
    if !spec.has_keys() {
        return Err(CommandError::new("ERR The command has no key arguments"));
    }
    if !spec.accepts(args.len()) {
        return Err(CommandError::new(
            "ERR Invalid number of arguments specified for command",
        ));
    }

    let keys = table::keys(spec, args);
    if keys.is_empty() && !spec.has(Flags::NO_MANDATORY_KEYS) {
        return Err(CommandError::new(
            "ERR Invalid arguments specified for command",
        ));
    }

    out.array(keys.len());
    for found in keys {
        if flags {
            out.array(2);
        }
        out.bulk(args[found.at]);
        if flags {
            write_words(out, key::names(found.flags), "");
        }
    }
    Ok(())
}

fn docs(_: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let specs: Vec<&Spec> = if args.len() == 2 {
        top_level_specs().collect()
    } else {
        args[2..]
            .iter()
            .filter_map(|name| table::by_full_name(name))
            .collect()
    };

    out.map(specs.len());
    for spec in specs {
        out.bulk(spec.full_name.as_bytes());
        write_docs(spec, out);
    }
    Ok(())
}

/// Writes a command's argument descriptions for COMMAND DOCS. The nth key argument refers to the
/// nth key spec, or to the last key spec if there are fewer than n. `keys` counts the key arguments
/// written so far.
fn write_arguments(spec: &Spec, list: &[Argument], keys: &mut usize, out: &mut ReplyBuffer) {
    out.array(list.len());
    for argument in list {
        let mut key_spec = None;
        if argument.kind == "key" {
            *keys += 1;
            let at = spec.key_specs.len().min(*keys) - 1;
            key_spec = Some(at).filter(|&at| spec.key_specs[at].begin != Begin::Unknown);
        }

        let options = [
            key_spec.is_some(),
            argument.token.is_some(),
            !argument.flags.is_empty(),
        ];
        out.map(3 + options.into_iter().filter(|is_present| *is_present).count());
        out.bulk(b"name");
        out.bulk(argument.name.as_bytes());
        out.bulk(b"type");
        out.bulk(argument.kind.as_bytes());

        if argument.arguments.is_empty() {
            out.bulk(b"display_text");
            out.bulk(argument.name.as_bytes());
        }
        if let Some(at) = key_spec {
            out.bulk(b"key_spec_index");
            out.len_int(at);
        }
        if let Some(token) = argument.token {
            out.bulk(b"token");
            out.bulk(token.as_bytes());
        }
        if !argument.flags.is_empty() {
            out.bulk(b"flags");
            write_words(out, argument.flags.iter().copied(), "");
        }
        if !argument.arguments.is_empty() {
            out.bulk(b"arguments");
            write_arguments(spec, &argument.arguments, keys, out);
        }
    }
}

fn write_docs(spec: &Spec, out: &mut ReplyBuffer) {
    let doc_flags: Vec<&str> = [(Flags::DEPRECATED, "deprecated"), (Flags::SYSCMD, "syscmd")]
        .into_iter()
        .filter(|(flag, _)| spec.has(*flag))
        .map(|(_, name)| name)
        .collect();
    let list = spec.arguments();
    let subcommands = spec.subcommands();
    let optional = [
        !doc_flags.is_empty(),
        !list.is_empty(),
        !subcommands.is_empty(),
    ];

    out.map(
        3 + optional
            .into_iter()
            .filter(|is_present| *is_present)
            .count(),
    );
    out.bulk(b"summary");
    out.bulk(spec.summary().as_bytes());
    out.bulk(b"since");
    out.bulk(spec.since().as_bytes());
    out.bulk(b"group");
    let group = table::module_of(spec).map_or(spec.group().name(), |_| "module");
    out.bulk(group.as_bytes());

    if !doc_flags.is_empty() {
        out.bulk(b"doc_flags");
        write_words(out, doc_flags.into_iter(), "");
    }
    if !list.is_empty() {
        out.bulk(b"arguments");
        write_arguments(spec, &list, &mut 0, out);
    }
    if !subcommands.is_empty() {
        out.bulk(b"subcommands");
        out.map(subcommands.len());
        for sub in subcommands {
            out.bulk(sub.full_name.as_bytes());
            write_docs(sub, out);
        }
    }
}

fn help(_: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    help::reply(
        out,
        "COMMAND",
        &[
            ("(no subcommand)", "Describe all commands."),
            ("COUNT", "Count the commands."),
            (
                "LIST",
                "List the command names. Filter them with FILTERBY MODULE, ACLCAT or PATTERN.",
            ),
            (
                "INFO [<command-name> ...]",
                "Describe the given commands, or all commands.",
            ),
            (
                "DOCS [<command-name> ...]",
                "Show the documentation of the given commands, or of all commands.",
            ),
            (
                "GETKEYS <full-command>",
                "List the keys that a command names.",
            ),
            (
                "GETKEYSANDFLAGS <full-command>",
                "List the keys that a command names, with their access flags.",
            ),
        ],
    );
    Ok(())
}
