package engine

// Flush makes all applied state durable. It fails if the disk stays full.
func (e *Engine) Flush() error {
	if err := e.writable(); err != nil {
		return err
	}
	e.gc.unflushed.Store(0)
	return e.flushState()
}

// Metrics describes the engine's disk use and health.
type Metrics struct {
	LogBytes   uint64 // disk space used by the log store, including its WAL
	StateBytes uint64 // disk space used by the state store
	ValueBytes uint64 // disk space used by the value log

	RelocatedBytes uint64 // bytes copied by value log compaction since Open
	ReclaimedBytes uint64 // size of the value log segments deleted since Open

	KeysRead         uint64 // keys of the groups' state that were looked up or scanned since Open
	LogCachedBytes   int64  // size of the cached log entries
	BackgroundErrors uint64 // failed flushes and compactions since Open
}

// Metrics returns the current metrics, or the zero value after Close.
func (e *Engine) Metrics() Metrics {
	if e.usable() != nil {
		return Metrics{}
	}
	m := Metrics{
		LogBytes:         asDB(e.log).Metrics().DiskSpaceUsage(),
		StateBytes:       asDB(e.state).Metrics().DiskSpaceUsage(),
		RelocatedBytes:   e.gc.relocated.Load(),
		ReclaimedBytes:   e.gc.reclaimed.Load(),
		KeysRead:         e.keysRead.Load(),
		LogCachedBytes:   e.logCached.Load(),
		BackgroundErrors: e.background.count.Load(),
	}
	for _, s := range e.values.Segments() {
		m.ValueBytes += uint64(s.Size)
	}
	return m
}
