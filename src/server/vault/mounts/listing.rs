//! Lists folders without holding up other requests.

mod decoded;

use tokio::sync::Semaphore;

use crate::logical::Page;
use crate::physical::Reader;
use crate::vault::Result;
pub(super) use decoded::list_decoded;

/// The names that a task reads before it lets others run.
const CHUNK: usize = 1024;

/// Long lists take turns, so that they occupy one worker thread.
static LONG_LISTS: Semaphore = Semaphore::const_new(1);

pub(super) async fn list_page(
    reader: &dyn Reader,
    prefix: &str,
    page: &Page,
) -> Result<Vec<String>> {
    // A scan of many small folders never waits otherwise.
    tokio::task::consume_budget().await;
    let (mut names, mut turn) = (Vec::new(), None);
    let mut next = Page {
        limit: page.limit.min(CHUNK),
        ..page.clone()
    };
    loop {
        let mut chunk = reader.list_from(prefix, &next.from, next.limit).await?;
        let is_complete = chunk.len() != next.limit;
        names.append(&mut chunk);
        match names.last() {
            Some(last) if !is_complete && names.len() < page.limit => {
                next = Page::after(last, CHUNK)
            }
            _ => break,
        }
        if turn.is_none() {
            turn = LONG_LISTS.acquire().await.ok();
        }
        tokio::task::yield_now().await;
    }
    names.truncate(page.limit);
    Ok(names)
}
