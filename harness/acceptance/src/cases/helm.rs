//! Follows `docs/guides/helm.md`. Each test is one case of `scripts/kubernetes_helm.py`.

use polyfs_tooling::released::LATEST;

use super::TestCase;
use super::docker::script;
use super::kubernetes::{CLAIMS, POSTGRES, SINGLE};

const SCRIPT: &str = "kubernetes_helm.py";

pub(super) const VALUES: TestCase = TestCase {
    id: "kubernetes-values",
    title: "the chart renders the guide's values and rejects bad ones, and Kustomize accepts the manifest",
    run: |context| script(context, SCRIPT, "values"),
    ..SINGLE
};

pub(super) const CHART: TestCase = TestCase {
    id: "kubernetes-helm",
    title: "three nodes: Helm installs, upgrades under PostgreSQL without an error, and uninstalls without losing data",
    run: |context| script(context, SCRIPT, "helm"),
    ..POSTGRES
};

pub(super) const APPLY: TestCase = TestCase {
    id: "kubernetes-upgrade-manifest",
    title: "three nodes: the manifest upgrades the latest release under PostgreSQL without an error",
    run: |context| script(context, SCRIPT, &format!("apply@{LATEST}")),
    ..POSTGRES
};

pub(super) const ADOPT: TestCase = TestCase {
    id: "kubernetes-upgrade-helm",
    title: "three nodes: Helm adopts and upgrades the latest release under PostgreSQL without an error",
    run: |context| script(context, SCRIPT, &format!("adopt@{LATEST}")),
    ..POSTGRES
};

pub(super) const KUSTOMIZE: TestCase = TestCase {
    id: "kubernetes-kustomize",
    title: "in another namespace: guards are restricted, a Deployment is recreated, and a full cluster is freed",
    run: |context| script(context, SCRIPT, "kustomize"),
    ..CLAIMS
};
