// Package dirstore is the driver for origins that are directories, on a local or a network file system.
//
// This package is not public: it may change in any release.
package dirstore
