//! HELP replies. The syntax lines match Redis's, because users type them; the descriptions are
//! Pontoon's own.

use pontoon_resp::ReplyBuffer;

/// Writes the HELP reply for a command with subcommands, such as OBJECT. `subcommands` holds the
/// syntax and description of each.
pub fn reply(out: &mut ReplyBuffer, container: &str, subcommands: &[(&str, &str)]) {
    out.array(subcommands.len() * 2 + 3);
    out.simple(&format!(
        "{container} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"
    ));
    for (syntax, description) in subcommands {
        out.simple(syntax);
        out.simple(&format!("    {description}"));
    }
    out.simple("HELP");
    out.simple("    Print this help.");
}
