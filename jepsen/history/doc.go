// Package history records the operations and faults of a test run. The file format is JSON Lines,
// so a history can be inspected, trimmed by hand and checked again.
//
// This package is not public: it may change in any release.
package history
