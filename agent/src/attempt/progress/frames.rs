//! Parts of Python frames that say what a main thread waits for.

/// Parts of the frames in which a process waits for its own threads or processes.
pub(super) const DELEGATING: [&str; 11] = [
    "accept (python/socket.py",
    "(zmq/",
    "join (",
    "_shutdown (python/threading.py",
    "(python/queue.py",
    "(python/concurrent/",
    "(python/multiprocessing/pool.py",
    "(python/multiprocessing/queues.py",
    "recv (python/multiprocessing/",
    "(python/subprocess.py",
    "(joblib/",
];
/// Frames in which a main thread waits for other threads to finish.
pub(super) const JOINING: [&str; 2] = ["join (python/threading.py", "join (python/queue.py"];
/// Parts of the frames in which a server waits for requests.
pub(super) const SERVING: [&str; 7] = [
    "serve_forever (",
    "wait_for_termination (",
    "run_app (",
    "block_thread (",
    "(uvicorn/",
    "(tornado/platform/",
    "(gunicorn/",
];
