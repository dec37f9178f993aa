//! Airflow with three schedulers, which share the runs of DAGs by row locks and execute their tasks.
//!
//! An instance is a scheduler, the API server through which its tasks reach the database, and a processor of DAGs.

use super::installed::Packages;
use super::journal::Journal;
use super::outage::{Outage, now};
use super::processes::Frail;
use super::stage::{INSTANCES, STARTING, Stage};
use super::trial::Application;
use anyhow::{Result, ensure};
use std::io::Write;
use std::net::TcpStream;
use std::process::Command;

pub(super) const APPLICATION: Application = Application {
    name: "airflow",
    packages: Packages::Pip(include_str!("requirements.txt")),
    start,
    finish,
};

/// As in `dags.py`.
const DAGS: [&str; 3] = ["first", "second", "third"];
const SECONDS_BETWEEN_RUNS: u64 = 20;

fn start(stage: &mut Stage<'_>) -> Result<()> {
    for directory in ["airflow/dags", "airflow/config"] {
        std::fs::create_dir_all(stage.dir.join(directory))?;
    }
    stage.write("airflow/airflow.cfg", include_str!("airflow.cfg"))?;
    stage.prepare("airflow", &["db", "migrate"])?;
    let settings = include_str!("airflow_local_settings.py");
    stage.write("airflow/config/airflow_local_settings.py", settings)?;
    stage.write("begin", &(now() / 1000).to_string())?;
    stage.write("airflow/dags/dags.py", include_str!("dags.py"))?;
    // Processors that find a new DAG at the same moment all insert it, with one server too.
    stage.prepare("airflow", &["dags", "reserialize"])?;
    let ports = stage.ports::<3>()?;
    for (instance, port) in INSTANCES.into_iter().zip(ports) {
        let mut server = part(stage, instance, port);
        server.args(["api-server", "--apps", "execution"]);
        stage.processes.start(&format!("api{instance}"), server)?;
        let mut processor = part(stage, instance, port);
        processor.arg("dag-processor");
        let frail = Frail { instance, lingers: 30_000 };
        stage.processes.start_frail(&format!("processor{instance}"), frail, processor)?;
    }
    stage.until("the API servers answer", STARTING, |_| all_answer(ports).map(Some))?;
    for (instance, port) in INSTANCES.into_iter().zip(ports) {
        let mut scheduler = part(stage, instance, port);
        // Its server of logs would listen on all addresses.
        scheduler.args(["scheduler", "--skip-serve-logs"]);
        // It logs the error, which the journal allows only at the kill, and then waits for its tasks.
        let frail = Frail { instance, lingers: 120_000 };
        stage.processes.start_frail(&format!("scheduler{instance}"), frail, scheduler)?;
    }
    for job in ["SchedulerJob", "DagProcessorJob"] {
        let missing = format!("SELECT greatest(3 - count(*), 0) FROM job WHERE job_type = '{job}'");
        stage.until_none(&format!("missing {job}"), STARTING, &missing)?;
    }
    stage.until("a task has run", STARTING, |stage| {
        Ok((Journal::read(&stage.journal())?.count("done") > 0).then_some(()))
    })
}

/// A process of the instance whose API server has this port.
fn part(stage: &Stage<'_>, instance: usize, port: u16) -> Command {
    let mut command = stage.instance(instance, "airflow");
    command.env("AIRFLOW__API__PORT", port.to_string());
    command.env("AIRFLOW__API__BASE_URL", format!("http://127.0.0.1:{port}"));
    command
}

/// An API server builds its routes at the first request, which may take longer than a task waits.
fn all_answer(ports: [u16; 3]) -> Result<()> {
    let ask = |port| -> Result<TcpStream> {
        let mut stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_read_timeout(Some(STARTING))?;
        stream.write_all(b"GET /execution/health HTTP/1.0\r\n\r\n")?;
        Ok(stream)
    };
    for stream in ports.map(ask) {
        let answer = std::io::read_to_string(stream?)?;
        ensure!(answer.starts_with("HTTP/1.1 200"), "an API server says: {answer}");
    }
    Ok(())
}

/// The schedule, not Airflow, says which runs there have to be.
fn finish(stage: &mut Stage<'_>, outage: &Outage) -> Result<String> {
    let begin: u64 = std::fs::read_to_string(stage.dir.join("begin"))?.parse()?;
    let runs = (now() / 1000 - begin) / SECONDS_BETWEEN_RUNS;
    let mut journal = std::fs::OpenOptions::new().append(true).open(stage.journal())?;
    for (dag, run) in DAGS.iter().flat_map(|dag| (0..runs).map(move |run| (dag, run))) {
        let line = format!("{} 0 asked {dag} {}\n", now(), begin + run * SECONDS_BETWEEN_RUNS);
        journal.write_all(line.as_bytes())?;
    }
    let (all, end) = (runs * DAGS.len() as u64, begin + runs * SECONDS_BETWEEN_RUNS);
    let unfinished = format!(
        "SELECT {all} - count(*) FROM dag_run
          WHERE state = 'success' AND logical_date < to_timestamp({end})"
    );
    // Schedulers that ended at the kill may still be starting.
    stage.until_none("unfinished runs", STARTING, &unfinished)?;
    let repeated = stage.ask(&format!(
        "SELECT count(*) FROM task_instance t JOIN dag_run r USING (dag_id, run_id)
          WHERE try_number > 1 AND NOT tstzrange(r.start_date, r.end_date) && {}",
        outage.range()
    ))?;
    ensure!(repeated == "0", "{repeated} tasks were tried again, and not because of the kill");
    Ok(format!("{all} runs of DAGs succeeded"))
}
