// Package lint checks the layering of the module's packages. Rules that are not specific to kvd are
// in .golangci.yml.
package lint
