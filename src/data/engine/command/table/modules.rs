//! The built-in modules, and their commands' entries in the table.

use pontoon_keyspace::mutation::version;
use pontoon_module::Command;
use pontoon_module::declaration::category;

use super::{Categories, Runner, Spec};

/// A built-in module. The name and version are those of the Redis module that it stands in for,
/// because clients check them.
pub struct Module {
    pub name: &'static str,
    pub version: u32,
    /// The ACL category that all of its commands have.
    pub category: Categories,
    /// The cluster version that introduced the module.
    pub cluster_version: u32,
}

const BLOOM: Module = Module {
    name: "bf",
    version: 20800,
    category: category::BLOOM,
    cluster_version: version::MODULES,
};

const SEARCH: Module = Module {
    name: "search",
    version: 21005,
    category: category::SEARCH,
    cluster_version: version::MODULES,
};

const JSON: Module = Module {
    name: "ReJSON",
    version: 20800,
    category: category::JSON,
    cluster_version: version::MODULES,
};

pub const MODULES: [Module; 3] = [BLOOM, SEARCH, JSON];

pub(super) const COUNT: usize =
    pontoon_bloom::COMMANDS.len() + pontoon_search::COMMANDS.len() + pontoon_json::COMMANDS.len();

pub(super) fn specs() -> impl Iterator<Item = Spec> {
    specs_of(BLOOM, pontoon_bloom::COMMANDS, Runner::Module)
        .chain(specs_of(SEARCH, pontoon_search::COMMANDS, Runner::Search))
        .chain(specs_of(JSON, pontoon_json::COMMANDS, Runner::Module))
}

fn specs_of<H: Copy>(
    module: Module,
    commands: &'static [Command<H>],
    runner: fn(H) -> Runner,
) -> impl Iterator<Item = Spec> {
    commands.iter().map(move |command| {
        let mut spec = Spec::new(&command.declaration, command.run.map(runner));
        spec.categories = spec.categories.union(module.category);
        spec
    })
}

/// Returns the module that provides a command.
pub fn module_of(spec: &Spec) -> Option<&'static Module> {
    let provides = |module: &&Module| spec.categories.contains(module.category);
    MODULES.iter().find(provides)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::table::all;

    #[test]
    fn the_engine_runs_every_command_of_a_module() {
        let specs: Vec<_> = all().filter(|spec| module_of(spec).is_some()).collect();
        assert_eq!(specs.len(), COUNT);
        for spec in specs {
            assert!(spec.runner.is_some(), "{}", spec.full_name);
            assert!(spec.subcommands().is_empty(), "{}", spec.full_name);
        }
    }
}
