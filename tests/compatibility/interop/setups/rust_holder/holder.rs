//! The holder for the crate zookeeper-client; ../holders.py describes its input and output.

use std::env::var;
use std::fs::read_to_string;
use std::future::Future;
use std::time::Duration;

use zookeeper_client::{Acls, Client, CreateMode, Error, EventType, LockPrefix, SaslOptions, TlsOptions};

type Failure = Box<dyn std::error::Error>;

async fn connect() -> Result<Client, Failure> {
    let timeout = Duration::from_millis(var("TIMEOUT_MS")?.parse()?);
    let mut connector = Client::connector().with_session_timeout(timeout);
    let mut hosts = var("HOSTS")?;
    if let Ok(authority) = var("AUTHORITY") {
        let mut tls = TlsOptions::new().with_pem_ca(&read_to_string(authority)?)?;
        if let Ok(certificate) = var("CERTIFICATE") {
            let pem = read_to_string(certificate)?;
            tls = tls.with_pem_identity(&pem, &pem)?;
        }
        connector = connector.with_tls(tls);
        hosts = hosts.split(',').map(|host| format!("tcp+tls://{host}")).collect::<Vec<_>>().join(",");
    }
    match var("MECHANISM").as_deref() {
        Ok("DIGEST-MD5") => {
            let password = read_to_string(var("PASSWORD_FILE")?)?;
            connector = connector.with_sasl(SaslOptions::digest_md5(var("SASL_USER")?, password));
        }
        Ok(_) => connector = connector.with_sasl(SaslOptions::gssapi()),
        Err(_) => {}
    }
    Ok(connector.connect(&hosts).await?)
}

/// Repeats a call while its connection is lost.
async fn retry<T, F: Future<Output = Result<T, Error>>>(call: impl Fn() -> F) -> Result<T, Error> {
    loop {
        match call().await {
            Err(Error::ConnectionLoss) => std::thread::sleep(Duration::from_millis(200)),
            result => return result,
        }
    }
}

async fn hold() -> Result<(), Failure> {
    let znode = var("ZNODE")?;
    let client = connect().await?;
    client.mkdir(&znode, &CreateMode::Persistent.with_acls(Acls::anyone_all())).await?;
    let lock = client.lock(LockPrefix::new_curator(&znode, "lock-")?, b"", Acls::anyone_all()).await?;
    let (_, _, watcher) = client.get_and_watch_data(&znode).await?;
    tokio::spawn(async move {
        match watcher.changed().await {
            event if event.event_type == EventType::NodeDataChanged => println!("changed"),
            event => println!("{event:?}"),
        }
    });
    for line in std::io::stdin().lines() {
        if line? == "write" {
            retry(|| client.set_data(&znode, b"x", None)).await?;
        } else {
            let (_, stat) = retry(|| client.get_data(lock.lock_path())).await?;
            println!("{} {}", stat.ephemeral_owner, client.session_id().0);
        }
    }
    Ok(())
}

fn main() {
    let runtime = tokio::runtime::Runtime::new().expect("cannot start the runtime");
    if let Err(error) = runtime.block_on(hold()) {
        println!("{error}");
        std::process::exit(1);
    }
}
