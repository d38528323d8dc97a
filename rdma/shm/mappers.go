package shm

// Mapper is a process that has mapped a server's memory.
type Mapper struct {
	PID     int
	Command string
	Bytes   uint64   // total size of the mappings; memory that is mapped twice counts twice
	Names   []string // distinct names, as passed to rdma.AllocMemory
}
