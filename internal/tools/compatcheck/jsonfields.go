package main

import (
	"cmp"
	"go/ast"
	"go/constant"
	"go/types"
	"reflect"
	"slices"
	"strings"
)

// The fields of `kvctl -o json` come from the source, because no run shows all of the optional ones.
//
// A command consists of the function that defines it and of all that this function refers to. Its output is
// whatever those functions pass to a json.Encoder. The type of such a value usually gives the fields. For an
// interface or a map, they come from the expressions that are assigned to it.
//
// Fields have paths as in jq, such as .nodes.[].id, in which * stands for any key of a map.

// addJSONFields adds the fields that each command of kvctl can print.
func (s *goSource) addJSONFields(names nameSet) error {
	p := program{
		info: &types.Info{
			Types: map[ast.Expr]types.TypeAndValue{},
			Defs:  map[*ast.Ident]types.Object{},
			Uses:  map[*ast.Ident]types.Object{},
		},
		functions: map[types.Object]*ast.FuncDecl{},
		names:     names,
	}
	_, files, err := s.load(kvctlPackage, p.info)
	if err != nil {
		return err
	}
	for _, file := range files {
		for _, decl := range file.Decls {
			if function, ok := decl.(*ast.FuncDecl); ok {
				p.functions[p.info.Defs[function.Name]] = function
			}
		}
	}
	for _, function := range p.functions {
		if p.commandName(function) == "kvctl" {
			p.addCommand("kvctl", function)
		}
	}
	return nil
}

type program struct {
	info      *types.Info
	functions map[types.Object]*ast.FuncDecl
	names     nameSet
}

// commandName returns the name of the first cobra.Command that a function defines, or "".
func (p program) commandName(function *ast.FuncDecl) string {
	for node := range ast.Preorder(function) {
		field, ok := node.(*ast.KeyValueExpr)
		if ok && types.ExprString(field.Key) == "Use" {
			usage, _ := p.stringConstant(field.Value)
			name, _, _ := strings.Cut(usage, " ")
			return name
		}
	}
	return ""
}

func (p program) stringConstant(e ast.Expr) (string, bool) {
	value := p.info.Types[e].Value
	if value == nil || value.Kind() != constant.String {
		return "", false
	}
	return constant.StringVal(value), true
}

// object returns the variable, field or function that an expression names, or nil.
func (p program) object(e ast.Expr) types.Object {
	switch e := e.(type) {
	case *ast.Ident:
		return p.info.ObjectOf(e)
	case *ast.SelectorExpr:
		return p.info.ObjectOf(e.Sel)
	}
	return nil
}

// addCommand adds the fields of the command that a function defines, and the fields of its subcommands.
func (p program) addCommand(path string, definition *ast.FuncDecl) {
	c := command{program: p, path: path, sources: map[types.Object][]source{}}
	functions := []*ast.FuncDecl{definition}
	for i := 0; i < len(functions); i++ {
		for node := range ast.Preorder(functions[i]) {
			c.record(node)
			ident, _ := node.(*ast.Ident)
			function := p.functions[p.info.Uses[ident]]
			if function == nil || slices.Contains(functions, function) {
				continue
			}
			if subcommand := p.commandName(function); subcommand != "" {
				p.addCommand(path+" "+subcommand, function)
			} else {
				functions = append(functions, function)
			}
		}
		c.recordResults(functions[i])
	}
	for _, e := range c.printed {
		c.addValue("", e, nil)
	}
}

type command struct {
	program
	path    string
	printed []ast.Expr
	// sources has what is assigned to each variable, parameter or field, and what each function returns.
	sources map[types.Object][]source
}

// A source is a value, or the entry of a map if it has a key.
type source struct{ key, value ast.Expr }

func (c *command) addSource(target types.Object, s source) {
	if target != nil {
		c.sources[target] = append(c.sources[target], s)
	}
}

func (c *command) record(node ast.Node) {
	switch node := node.(type) {
	case *ast.AssignStmt:
		for i, value := range node.Rhs {
			if entry, ok := node.Lhs[i].(*ast.IndexExpr); ok {
				c.addSource(c.object(entry.X), source{key: entry.Index, value: value})
			} else {
				c.addSource(c.object(node.Lhs[i]), source{value: value})
			}
		}
	case *ast.ValueSpec:
		for i, value := range node.Values {
			c.addSource(c.object(node.Names[i]), source{value: value})
		}
	case *ast.CallExpr:
		callee, ok := c.object(node.Fun).(*types.Func)
		if !ok {
			return
		}
		if callee.FullName() == "(*encoding/json.Encoder).Encode" {
			c.printed = append(c.printed, node.Args[0])
		}
		params := callee.Signature().Params()
		for i := range min(params.Len(), len(node.Args)) {
			c.addSource(params.At(i), source{value: node.Args[i]})
		}
	}
}

func (c *command) recordResults(function *ast.FuncDecl) {
	ast.Inspect(function, func(node ast.Node) bool {
		if statement, ok := node.(*ast.ReturnStmt); ok && len(statement.Results) > 0 {
			c.addSource(c.info.Defs[function.Name], source{value: statement.Results[0]})
		}
		_, isClosure := node.(*ast.FuncLit)
		return !isClosure
	})
}

func (c *command) add(path string) {
	c.names[name{kind: "JSON field", scope: c.path, path: path}] = true
}

// addValue adds the fields of an expression. It does not follow the objects in visiting again.
func (c *command) addValue(path string, e ast.Expr, visiting []types.Object) {
	t := c.info.TypeOf(e)
	if t == nil {
		return
	}
	c.addType(path, t, nil)
	if !isDynamic(t) {
		return
	}
	var sources []source
	var object types.Object
	switch e := e.(type) {
	case *ast.CompositeLit:
		for _, element := range e.Elts {
			if entry, ok := element.(*ast.KeyValueExpr); ok {
				sources = append(sources, source{key: entry.Key, value: entry.Value})
			}
		}
	case *ast.CallExpr:
		object = c.object(e.Fun)
	default:
		object = c.object(e)
	}
	if object != nil && !slices.Contains(visiting, object) {
		sources = c.sources[object]
		visiting = append(visiting, object)
	}
	for _, s := range sources {
		if s.key == nil {
			c.addValue(path, s.value, visiting)
		} else if key, ok := c.stringConstant(s.key); ok {
			c.add(path + "." + key)
			c.addValue(path+"."+key, s.value, visiting)
		}
	}
}

// isDynamic reports whether the fields of a value depend on more than its type.
func isDynamic(t types.Type) bool {
	switch t := t.Underlying().(type) {
	case *types.Tuple:
		return isDynamic(t.At(0).Type())
	case *types.Interface, *types.Map:
		return true
	}
	return false
}

// addType adds the fields that package json prints for a type. It does not enter the types in visiting again.
func (c *command) addType(path string, t types.Type, visiting []types.Type) {
	if slices.Contains(visiting, t) || encodesItself(t) {
		return
	}
	visiting = append(visiting, t)
	switch t := t.Underlying().(type) {
	case *types.Pointer:
		c.addType(path, t.Elem(), visiting)
	case *types.Slice:
		c.add(path + ".[]")
		c.addType(path+".[]", t.Elem(), visiting)
	case *types.Map:
		c.addType(path+".*", t.Elem(), visiting)
	case *types.Struct:
		for i := range t.NumFields() {
			field := t.Field(i)
			key, _, _ := strings.Cut(reflect.StructTag(t.Tag(i)).Get("json"), ",")
			switch {
			case key == "" && field.Embedded():
				c.addType(path, field.Type(), visiting)
			case key != "-" && field.Exported():
				fieldPath := path + "." + cmp.Or(key, field.Name())
				c.add(fieldPath)
				c.addType(fieldPath, field.Type(), visiting)
			}
		}
	}
}

func encodesItself(t types.Type) bool {
	return slices.ContainsFunc([]string{"MarshalJSON", "MarshalText"}, func(name string) bool {
		method, _, _ := types.LookupFieldOrMethod(t, true, nil, name)
		return method != nil
	})
}
