//! `peers-load` sends the same writes to Evenkeel, etcd or NATS JetStream, and prints a table that compares
//! them. The `run` script next to it starts the clusters; this program only puts them under load and measures
//! their processes.

mod answers;
mod clusters;
mod compare;
mod driver;
mod etcd;
mod evenkeel;
mod keys;
mod leases;
mod load;
mod nats;
mod processes;

use std::path::PathBuf;

use clap::{Parser, Subcommand};

#[derive(Parser, Debug)]
struct Cli {
    #[command(subcommand)]
    what: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Load a cluster and print one line of JSON
    Load(load::LoadArgs),
    /// Run the workloads that standard input names, and print the rate of each
    Driver(driver::DriverArgs),
    /// Kill a leader, and measure the write pause and the expiry of keys
    Leases(leases::LeasesArgs),
    /// Create the NATS streams that `load` writes to
    NatsCreateStreams(nats::StreamsArgs),
    /// Move the leaders of NATS streams away
    NatsStepDown(nats::StreamsArgs),
    /// Answer etcd's writes at once, and store nothing
    Answer { port: u16 },
    /// Print ports that nothing listens on
    FreePorts { count: usize },
    /// Print a fact of what `evenkeel dev --output json` printed
    OfDev { file: PathBuf, fact: clusters::Fact },
    /// Compare the lines of JSON in this file
    Compare {
        /// What `load` printed, line by line
        results: PathBuf,
    },
}

/// Each call takes several buffers of some kilobytes, and glibc's allocator is slower with these.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

// One thread, so that the load generator leaves the CPUs to whatever it measures.
#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    match Cli::parse().what {
        Command::Load(args) => println!("{}", serde_json::to_string(&load::run(args).await?)?),
        Command::Driver(args) => Box::pin(driver::run(args)).await?,
        Command::Leases(args) => println!("{}", Box::pin(leases::run(args)).await?),
        Command::NatsCreateStreams(args) => nats::create_streams(args).await?,
        Command::NatsStepDown(args) => nats::step_down(args).await?,
        Command::Answer { port } => answers::serve(port).await?,
        Command::FreePorts { count } => {
            let ports = clusters::free_ports(count)?;
            println!("{}", ports.iter().map(u16::to_string).collect::<Vec<_>>().join(" "));
        }
        Command::OfDev { file, fact } => println!("{}", clusters::of_dev(&file, fact)?),
        Command::Compare { results } => println!("{}", compare::table(&std::fs::read_to_string(results)?)?),
    }
    Ok(())
}
