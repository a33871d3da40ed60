//! The INFO sections about the built-in modules.

use pontoon_engine::command::table::MODULES;
use pontoon_engine::indexes;

use super::field;
use crate::dispatch::Exec;

pub(super) fn list(_: &Exec<'_>, text: &mut String) {
    for module in MODULES {
        let line = format!(
            "name={},ver={},api=1,filters=0,usedby=[],using=[],options=[]",
            module.name, module.version
        );
        field(text, "module", line);
    }
}

pub(super) fn search(exec: &Exec<'_>, text: &mut String) {
    let status = indexes::status(exec.core);
    field(text, "search_number_of_indexes", status.indexes);
    field(text, "search_indexes_building", status.building);
    field(text, "search_build_paused", u8::from(status.lacks_memory));
    field(text, "search_total_indexed_documents", status.documents);
    field(text, "search_errors_indexing_failures", status.failures);
    field(text, "search_unlinked_vectors", status.unlinked_vectors);
    field(text, "search_used_memory_indexes", status.bytes);
    field(text, "search_used_memory_queries", status.query_bytes);
    field(text, "search_backlog", status.backlog);
    field(text, "search_running_queries", status.running_queries);
    field(text, "search_waiting_requests", status.waiting_requests);
    field(text, "search_cursors", status.cursors);
}
