//! HELP replies. The syntax lines match Redis's, because users type them; the descriptions are
//! Pontoon's own.

use pontoon_resp::ReplyBuffer;

/// Writes the help of a container: pairs of a form and what it does.
pub fn reply(out: &mut ReplyBuffer, container: &str, forms: &[(&str, &str)]) {
    out.array(forms.len() * 2 + 3);
    out.simple(&format!(
        "{container} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"
    ));
    for (form, does) in forms {
        out.simple(form);
        out.simple(&format!("    {does}"));
    }
    out.simple("HELP");
    out.simple("    Print this help.");
}
