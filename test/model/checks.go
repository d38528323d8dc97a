package main

import (
	"slices"
	"strings"
)

// check is one Spin search of a model.
type check struct {
	file string // the Promela source
	name string
	// description summarizes the bounds or the injected bug.
	description string
	// defs holds the preprocessor definitions that set the model's size limits and the injected
	// bug, if any.
	defs []string
	// broken is true if the search must find a counterexample.
	broken bool
	// sample selects a randomized bitstate search limited to sampleMinutes. Unlike the default
	// exhaustive search, it can miss states.
	sample bool
	// full is true if the check runs only with -full.
	full bool
}

func bounds(s string) []string { return strings.Fields(s) }

// variant returns a check of a deliberately broken protocol, with optional extra definitions.
func variant(name, description string, more ...string) check {
	return check{name: name, description: description, defs: append([]string{name}, more...), broken: true}
}

var checks = slices.Concat(inFile("confirmedread.pml", readChecks), inFile("takeover.pml", takeoverChecks))

func inFile(file string, checks []check) []check {
	for i := range checks {
		checks[i].file = file
	}
	return checks
}

var takeoverChecks = []check{
	{name: "takeover", description: "2 leaders, a successor, 3 records", defs: bounds("RECORDS=3")},

	variant("NOT_EXCLUSIVE", "the store lets a record be created twice"),
	variant("NOT_LISTED_AGAIN", "a leader does not check that the record it created is the newest"),
	variant("DEPOSED_APPENDS", "a deposed leader appends to a record of the next one", "ALONE"),
	variant("WAIT_NOT_RESTARTED", "a renewal does not restart the successor's wait"),
	variant("LEASE_FROM_REPLY", "the lease counts from the store's reply"),
	variant("PERMIT_FROM_REPLY", "a permit counts from the leader's reply"),
	variant("PERMIT_OUTLASTS_LEASE", "a permit may end after the lease", "PERMIT=2"),
	variant("ONLY_ADMITTED", "a write needs a permit only before its commit"),
	variant("CLEANED_EARLY", "an empty queue counts while permits are running"),
	variant("EARLIER_PERMITS_IGNORED", "a new leader does not wait for the permits of the previous one", "ALONE"),
	variant("REQUEST_OVERLOOKED", "an empty queue counts although a permit was requested since"),
	variant("GIVEN_BACK_EARLY", "a node gives its permit back while it awaits another"),
	variant("UNLISTED_LATE", "permits are granted while a record that unlists the namespace is in flight"),
	variant("RELEASED_DIRTY", "the lease is released while a namespace is listed"),
}

var readChecks = []check{
	{name: "as-is", description: "2 terms, 1 write, 1 crash", defs: bounds("TERMS=2 WRITES=1 CRASHES=1")},
	{
		name:        "requests-early",
		description: "like as-is; vote requests are sent before the term is durable",
		defs:        bounds("TERMS=2 WRITES=1 CRASHES=1 REQUEST_BEFORE_SYNC"),
	},

	variant("NOT_CONFIRMED", "an object is accepted without a quorum check of the leader's term"),
	variant("ONE_SHORT", "the quorum check uses one voter fewer than a quorum"),
	variant("CONFIRMATION_REUSED", "the voters' control records are read before the get begins"),
	variant("POSTED_TOGETHER", "served_term is first observed after reading the object"),
	variant("UNFENCED", "the NIC may sample the leader's control record before the object"),
	variant("SERVED_NOT_CHECKED", "the leader's served_term is not checked"),
	variant("SERVED_EARLY", "served_term is set before an entry of the term is published"),
	variant("TERM_AFTER_MESSAGE", "the term is published after the vote is sent"),
	variant("TERM_FORGOTTEN", "a restarted voter forgets its term"),
	variant("FROZEN", "the control record of a dead process is trusted"),
	variant("ENGINE_AHEAD", "gRPC returns a value not yet published in the arena"),
	variant("LEADER_NOT_ASKED_AGAIN", "a deposed leader serves a gRPC read"),
	variant("ACKNOWLEDGED_EARLY", "a write is acknowledged before it is published"),
	variant("OLD_TERM_ACKNOWLEDGED", "a write is acknowledged although its entry was replaced"),
	variant("SHOWN_UNCOMMITTED", "an entry is published before it is committed"),
	variant("CONFIG_NOT_CHECKED", "config_id is not rechecked while a voter is replaced", "RECONFIG", "CRASHES=0"),

	{
		name:        "two-writes",
		description: "2 terms, 2 writes, no crash",
		defs:        bounds("TERMS=2 WRITES=2 CRASHES=0"),
		full:        true,
	},
	{
		name:        "two-crashes",
		description: "2 terms, 1 write, 2 crashes",
		defs:        bounds("TERMS=2 WRITES=1 CRASHES=2"),
		full:        true,
	},
	{
		name:        "three-terms",
		description: "3 terms, 2 writes, 1 crash",
		defs:        bounds("TERMS=3 WRITES=2 CRASHES=1"),
		sample:      true,
		full:        true,
	},
	{
		name:        "five-voters",
		description: "5 voters, 2 terms, 2 writes, 1 crash",
		defs:        bounds("N=5 TERMS=2 WRITES=2 CRASHES=1"),
		sample:      true,
		full:        true,
	},
	{
		name:        "reconfiguration",
		description: "a voter replaced by joint consensus, 2 terms, 1 write, 1 crash",
		defs:        bounds("RECONFIG TERMS=2 WRITES=1 CRASHES=1"),
		sample:      true,
		full:        true,
	},
}
