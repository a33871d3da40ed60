//! Methods that are kept only because an earlier release exported them. The console does not use
//! them.

use pontoon_console_provisioning::provider::{DeployedNode, Deployment};

use crate::metrics_history::{Sample, Sampler};

impl Sampler {
    /// Samples the primary's metrics. Returns `None` if no sample is due or the primary does not
    /// respond.
    pub async fn take(
        &mut self,
        deployment: &Deployment,
        node: &DeployedNode,
        lag: u64,
    ) -> Option<Sample> {
        let (sample, _) = self.measure(deployment, node, lag).await?;
        Some(sample)
    }
}
