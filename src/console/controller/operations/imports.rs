//! Operations that start, inspect, finish and cancel a live import.

use pontoon_console_provisioning::Error;
use pontoon_console_service_admin::imports::{Choices, Import};

use super::Operations;

impl Operations {
    /// Starts a live import from a Redis server, which runs until the cut-over.
    ///
    /// # Errors
    /// Fails if an import is already running, or the source URI is invalid.
    pub fn import(&self, id: &str, source: &str, choices: Choices) -> Result<Import, Error> {
        let service = self.authorize_change(id)?;
        self.check_not_standby(id, "data")?;
        let imports = &self.console.admin.imports;
        imports.start(&service, source, choices)?;
        let import = self.importing(id)?;
        let text = format!("import from {} requested", import.source);
        self.note(Some(id), "import", &text);
        Ok(import)
    }

    /// The service's running import.
    ///
    /// # Errors
    /// Fails if no import is running.
    pub fn importing(&self, id: &str) -> Result<Import, Error> {
        self.service(id)?;
        let import = self.console.admin.imports.of(id);
        import.ok_or_else(|| Error::Missing("no import is running for this service".into()))
    }

    /// Finishes the import: pauses writes on the source server, applies the remaining changes and
    /// verifies the imported data.
    ///
    /// # Errors
    /// Fails if no import is running.
    pub fn cut_over(&self, id: &str) -> Result<(), Error> {
        self.authorize_change(id)?;
        self.console.admin.imports.cut_over(id)?;
        self.note(Some(id), "import", "cut-over requested");
        Ok(())
    }

    /// Cancels the import. The data that it has copied stays.
    ///
    /// # Errors
    /// Fails if no import is running.
    pub fn stop_import(&self, id: &str) -> Result<(), Error> {
        self.authorize_change(id)?;
        self.console.admin.imports.stop(id)?;
        self.note(Some(id), "import", "import cancellation requested");
        Ok(())
    }
}
