//! Tasks of the runtime. tokio compiles its whole machinery of tasks anew for each type of future that is spawned, some hundred functions; boxed
//! futures with the same output share one copy.

use std::pin::Pin;

use tokio::task::JoinHandle;

/// A future whose type says nothing but its output.
pub type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// For the `spawn` of a set or of a runtime.
pub fn boxed<T>(future: impl Future<Output = T> + Send + 'static) -> Boxed<T> {
    Box::pin(future)
}

/// As [`tokio::spawn`].
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(boxed(future))
}
