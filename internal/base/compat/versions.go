package compat

// protocol is a string so that the upgrade test can link the builds of future releases with -X.
var protocol = "29-29"

// Protocol has the versions that this build speaks with other processes: as a client, a node, a
// local cache or a part of the CSI driver.
//
// Two processes accept each other if their ranges overlap, and the newer one must then use nothing
// that the older one lacks. A change therefore raises only Max. Raising Min ends the support of
// every job that has pinned an older build.
var Protocol = ParseRange(protocol)

// Agent has the versions of the Python package's requests to its agent. The two are installed
// together, but a running job may start an agent after its package has been replaced. Python's
// number is in _compat.py.
var Agent = Range{Min: 6, Max: 6}

// The stored formats. A build writes Max, and reads every version from Min. Raise Max for any change
// that an older build would misread, which includes a new field that it must not ignore.
var (
	// DataDir covers all that a node keeps in its data directory and its write directories.
	DataDir = Format{
		Range:   Range{Min: 15, Max: 15},
		IfOlder: "flush its writes with the kvd that wrote it, and then start with an empty directory",
		IfNewer: upgrade,
	}
	// State covers the records and snapshots that --state saves in a bucket.
	State = Format{
		Range:   Range{Min: 5, Max: 5},
		IfOlder: "run the kvd that wrote it, or begin a new state under an empty prefix",
		IfNewer: upgrade,
	}
	// Backup covers the files of kvctl backup.
	Backup = Format{
		Range:   Range{Min: 7, Max: 7},
		IfOlder: "restore it with the kvctl and kvd that wrote it",
		IfNewer: upgrade,
	}
	// RevisionFile covers saved revisions, and the computation of their IDs.
	RevisionFile = Format{
		Range:   Range{Min: 2, Max: 2},
		IfOlder: "read it with the kvd that wrote it, or save a new revision",
		IfNewer: upgrade,
	}
	// Index covers the indexes of revisions. Clients read them too, so it is also part of the protocol.
	Index = Format{
		Range:   Range{Min: 5, Max: 5},
		IfOlder: "read it with the kvd that wrote it, or list a new revision",
		IfNewer: upgrade,
	}
	// MountState covers the memory that one serving process of a mount passes to the next: its layout,
	// its meaning, and the capabilities that were negotiated with the kernel.
	MountState = Format{
		Range:   Range{Min: 8, Max: 8},
		IfOlder: "unmount it to upgrade",
		IfNewer: "unmount it to downgrade",
	}
)

const upgrade = "upgrade to the kvd that wrote it"
