//! Acceptance tests with very many files and regions. They check data and memory, and print speeds as benchmark figures.
//!
//! Each test takes all measurements before it checks any, so that a failure reports them all.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::cluster::{Cluster, HEAL_LIMIT};
use super::files::{self, BATCH, Files};
use super::tree::content;
use super::{Context, Measurement, Requires, TestCase, up};

const NODES: usize = 3;
/// The default.
const REGION_SIZE: &str = "1GiB";

/// Many files.
pub(super) const MILLION: TestCase = TestCase {
    id: "million",
    title: "300,000 files in a directory that splits, a million in 1,000 others: they survive a restart, in 400 MB per node; prints the speeds",
    requires: Requires::Mount,
    packages: up::PACKAGES,
    limit: Duration::from_secs(4 * 3600),
    run: million,
};

/// Many regions.
pub(super) const REGIONS: TestCase = TestCase {
    id: "many-regions",
    title: "1,000 idle regions on three nodes, mounted, use 600 MB at most, and wake, within 3 s without a node; prints CPU use",
    requires: Requires::Mount,
    packages: up::PACKAGES,
    limit: Duration::from_secs(2400),
    run: regions,
};

/// The results of one test.
#[derive(Default)]
struct Findings {
    figures: Vec<String>,
    failures: Vec<String>,
}

impl Findings {
    /// Records a figure that depends on the machine's speed, and therefore has no limit.
    fn benchmark(&mut self, text: String) {
        self.check(true, text);
    }

    fn check(&mut self, passes: bool, text: String) {
        // Shown if the test ends early.
        println!("{text}");
        match passes {
            true => self.figures.push(text),
            false => self.failures.push(text),
        }
    }

    fn require_all(self) -> Result<String> {
        let (failures, figures) = (self.failures.join("; "), self.figures.join("; "));
        ensure!(
            failures.is_empty(),
            "failed: {failures}\nother figures: {figures}"
        );
        Ok(figures)
    }
}

const IN_ONE_DIRECTORY: u64 = 300_000;
const DIRECTORIES: u64 = 1_000;
const IN_EACH: u64 = 1_000;
const SMALL_BYTES: u64 = 100;

/// The last tenth's rate, as a share of a new cluster's on the same machine at the same time.
const RATE_PERCENT_MIN: f64 = 80.0;
/// Of two clusters that are compared. Few, for what one has put off it does in the other's turn.
const TURNS: u64 = 4;
const NODE_BYTES_MAX: u64 = 400_000_000;
const LONG_LIMIT: Duration = Duration::from_secs(1800);

fn in_big(point: &Path, number: u64) -> PathBuf {
    point.join(format!(
        "big/a-file-of-one-very-large-directory-{number:06}"
    ))
}

/// Neighbours lie in different directories: the kernel makes those who create in one take turns.
fn in_many(point: &Path, number: u64) -> PathBuf {
    let at_a_time = files::THREADS as u64;
    let directory = number / (IN_EACH * at_a_time) * at_a_time + number % at_a_time;
    point.join(format!("d{directory}/f{number}"))
}

type Place = fn(&Path, u64) -> PathBuf;

/// Creates the files of these numbers: how long that took.
fn create(point: &Path, place: Place, numbers: Range<u64>) -> Result<Duration> {
    let started = Instant::now();
    files::for_each(numbers, |number| {
        let path = place(point, number);
        std::fs::write(&path, content(number, SMALL_BYTES))
            .with_context(|| path.display().to_string())
    })?;
    Ok(started.elapsed())
}

/// Creates so many parts of `part` files each: their rates.
fn rates(point: &Path, place: Place, part: u64, parts: u64) -> Result<Vec<f64>> {
    let mut rates = Vec::new();
    for first in (0..parts).map(|index| index * part) {
        let took = create(point, place, first..first + part);
        let took = took.with_context(|| format!("after rates of {rates:.0?}"))?;
        rates.push(part as f64 / took.as_secs_f64());
    }
    Ok(rates)
}

/// Fills the big directory. A shared machine's speed drifts in these ten minutes, so the last tenth is also compared with a
/// first tenth that a new cluster creates in turns with it.
fn fill_big(context: &Context, point: &Path, findings: &mut Findings) -> Result<()> {
    const TENTH: u64 = IN_ONE_DIRECTORY / 10;
    const TURN: u64 = TENTH / TURNS;
    std::fs::create_dir(point.join("big"))?;
    let mut rates = rates(point, in_big, TENTH, 9)?;
    let twin = Cluster::whole(&context.binary, &context.directory("twin")?, NODES)?;
    let fresh = twin.mount("m")?;
    std::fs::create_dir(fresh.point.join("big"))?;
    let (mut beginning, mut end) = (Duration::ZERO, Duration::ZERO);
    for first in (0..TURNS).map(|turn| turn * TURN) {
        let late = 9 * TENTH + first;
        beginning += create(&fresh.point, in_big, first..first + TURN)?;
        end += create(point, in_big, late..late + TURN)?;
    }
    fresh.stop()?;
    let [beginning, end] = [beginning, end].map(|took| TENTH as f64 / took.as_secs_f64());
    rates.push(end);
    let (percent, plain) = (end / beginning * 100.0, end / rates[0] * 100.0);
    let text = format!(
        "{IN_ONE_DIRECTORY} files at {rates:.0?} a second: at last {percent:.0}% of a new cluster's {beginning:.0} \
         in the same minutes, {plain:.0}% of at first"
    );
    findings.check(percent >= RATE_PERCENT_MIN, text);
    Ok(())
}

fn fill_many(point: &Path, findings: &mut Findings) -> Result<()> {
    for number in 0..DIRECTORIES {
        std::fs::create_dir(point.join(format!("d{number}")))?;
    }
    let count = DIRECTORIES * IN_EACH;
    let rates = rates(point, in_many, count / 10, 10)?;
    let percent = rates[9] / rates[0] * 100.0;
    let text = format!("{count} files at {rates:.0?} a second, at last {percent:.0}% of at first");
    findings.benchmark(text);
    Ok(())
}

/// Reads one file in 101.
fn sample(point: &Path, place: Place, count: u64) -> Result<()> {
    for number in (0..count).step_by(101) {
        let path = place(point, number);
        let found = std::fs::read(&path).with_context(|| path.display().to_string())?;
        let is_right = found == content(number, SMALL_BYTES);
        ensure!(is_right, "{} holds {found:?}", path.display());
    }
    Ok(())
}

fn million(context: &Context) -> Result<Measurement> {
    let mut findings = Findings::default();
    let mut cluster = Cluster::whole(&context.binary, &context.scratch, NODES)?;
    let mount = cluster.mount("m")?;
    // The big directory first: then there is nothing else that could be split.
    let before = cluster.status()?.regions.meta;
    fill_big(context, &mount.point, &mut findings)?;
    let after = cluster.status()?.regions.meta;
    let text = format!("meanwhile {before} regions of names became {after}");
    findings.check(after > before, text);
    fill_many(&mount.point, &mut findings)?;
    mount.stop()?;
    let written = cluster.peak_memory()?;

    cluster.kill_all()?;
    let started = Instant::now();
    cluster.start_again()?;
    let mount = cluster.mount("m")?;
    std::fs::read(in_many(&mount.point, DIRECTORIES * IN_EACH - 1))?;
    super::bad_input::store(&mount.point.join("after"), b"the restart")?;
    let took = started.elapsed();
    let text = format!("serving {took:.1?} after kill -9 of all");
    findings.benchmark(text);

    let (started, big) = (Instant::now(), mount.point.join("big"));
    let said = context.bash(
        "ls",
        r#"LC_ALL=C ls "$1" | uniq | wc -l"#,
        &[big],
        LONG_LIMIT,
    )?;
    let (took, names) = (started.elapsed(), said.trim().parse::<u64>()?);
    let text = format!("ls of {names} names in {took:.1?}");
    findings.check(names == IN_ONE_DIRECTORY, text);
    sample(&mount.point, in_big, IN_ONE_DIRECTORY)?;
    sample(&mount.point, in_many, DIRECTORIES * IN_EACH)?;
    mount.stop()?;
    let peak = written.max(cluster.peak_memory()?);
    let text = format!("a node had {} MB resident at most", peak / 1_000_000);
    findings.check(peak <= NODE_BYTES_MAX, text);
    cluster.fsck_within(LONG_LIMIT)?;
    let count = usize::try_from(IN_ONE_DIRECTORY + DIRECTORIES * IN_EACH)?;
    Ok(Measurement::count(count, "files", &findings.require_all()?))
}

const REGION_COUNT: u64 = 1_000;
const SMALL_REGION_SIZE: &str = "256KiB";
/// Several times what 1,000 regions of that size hold.
const FILES_MAX: u64 = 200 * BATCH;
/// Splits are taken to be over when there was none for so long.
const SPLITS_REST: Duration = Duration::from_secs(2);
/// A mount keeps leases for 10 s, and names their regions for 10 s more. Groups go quiet after 5 s, and are shelved within 10 s more.
const HIBERNATION_DELAY: Duration = Duration::from_secs(40);
const WATCHED: Duration = Duration::from_secs(60);
/// The resident memory of all nodes together.
const IDLE_BYTES_MAX: u64 = 600_000_000;
/// The README guarantees it.
const GAP_MAX: Duration = Duration::from_secs(3);

/// One more batch of files.
fn extend(files: &mut Files, point: &Path) -> Result<()> {
    files.count += BATCH;
    files.write(point, files.count - BATCH)
}

/// Writes until there are enough regions, and hardly more.
fn make_regions(cluster: &Cluster, point: &Path) -> Result<Files> {
    cluster.set("region_size", SMALL_REGION_SIZE)?;
    let mut files = Files {
        count: 0,
        average: 40_000,
    };
    let mut count = 0;
    while count < REGION_COUNT {
        let now = cluster.status()?.region_count();
        if now == count {
            ensure!(
                files.count < FILES_MAX,
                "{FILES_MAX} files make only {count} regions"
            );
            extend(&mut files, point).with_context(|| format!("with {count} regions"))?;
        }
        count = now;
        if count < REGION_COUNT {
            std::thread::sleep(SPLITS_REST);
        }
    }
    cluster.set("region_size", REGION_SIZE)?;
    Ok(files)
}

fn regions(context: &Context) -> Result<Measurement> {
    let mut findings = Findings::default();
    let mut cluster = Cluster::whole(&context.binary, &context.scratch, NODES)?;
    let mount = cluster.mount("m")?;
    let mut files = make_regions(&cluster, &mount.point)?;
    let status = cluster.reach("all is at rest", HEAL_LIMIT, |status| {
        status.health == "ok" && status.moves.is_empty()
    })?;
    std::thread::sleep(HIBERNATION_DELAY);
    let (before, _) = cluster.cost()?;
    std::thread::sleep(WATCHED);
    let (after, bytes) = cluster.cost()?;
    let percent = (after - before) / WATCHED.as_secs_f64() * 100.0;
    let text = format!("idle {percent:.1}% of a core");
    findings.benchmark(text);
    let text = format!("{} MB resident", bytes / 1_000_000);
    findings.check(bytes <= IDLE_BYTES_MAX, text);

    extend(&mut files, &mount.point).context("after the rest")?;
    files.check(&mount.point).context("after the rest")?;
    std::thread::sleep(HIBERNATION_DELAY);
    let gap = wake_without_one(&mut cluster, &mut files, &mount.point);
    let (gap, led) = gap.context("after a node was killed while all was quiet")?;
    let text = format!("longest gap {gap:.2?} after the quiet leader of {led} was killed");
    findings.check(gap <= GAP_MAX, text);
    mount.stop()?;
    cluster.fsck()?;
    let count = usize::try_from(status.region_count())?;
    Ok(Measurement::count(
        count,
        "regions",
        &findings.require_all()?,
    ))
}

/// Kills who leads most, and reads and writes: the longest that one file took, and how many regions it led.
fn wake_without_one(
    cluster: &mut Cluster,
    files: &mut Files,
    point: &Path,
) -> Result<(Duration, u64)> {
    let status = cluster.status()?;
    let line = status.nodes.iter().max_by_key(|line| line.leaders);
    let line = line.filter(|line| line.leaders > 0);
    let line = line.with_context(|| format!("nobody leads: {}", status.brief()))?;
    let index = cluster.index_of(line)?;
    cluster.kill(index)?;
    let mut gap = Duration::ZERO;
    // The small files first: a large one lies in several regions, and their waits would add up.
    let small = (0..files.count).filter(|number| !number.is_multiple_of(BATCH));
    for number in small {
        gap = gap.max(files.check_one(point, number)?);
    }
    extend(files, point)?;
    files.check(point)?;
    cluster.launch(index)?;
    cluster.ready(index)?;
    cluster.heal(NODES)?;
    Ok((gap, line.leaders))
}
