{{/*
Splits the TOML in a value, because TOML forbids a table twice and Helm has no TOML parser before 3.17. Takes (list NAME TEXT).
Returns JSON:
  tables  for each table its keys, with the text of their values
  arrays  the lines of all [[tables]], unchanged
  paths   the full names of all keys and tables
It does not check values: the node does.
*/}}
{{- define "flotte.parseToml" -}}
{{- $source := first . }}
{{- $part := "(?:[\\w-]+|\"[^\"]*\"|'[^']*')" }}
{{- $dotted := printf "%s(?:\\s*\\.\\s*%s)*" $part $part }}
{{- $ignored := "(?s:\"\"\".*?\"\"\"|'''.*?''')|\"(?:[^\"\\\\\\n]|\\\\.)*\"|'[^'\\n]*'|#.*" }}
{{- $tables := dict }}
{{- $arrays := list }}
{{- $paths := list }}
{{- $table := "" }}
{{- $arrayNames := list }}
{{- $inArray := false }}
{{- $statement := "" }}
{{- range $line := last . | trimPrefix "\uFEFF" | replace "\r" "" | splitList "\n" }}
  {{- $statement = ternary (trim $line) (printf "%s\n%s" $statement $line) (empty $statement) }}
  {{- /* A statement goes on in the next line while a bracket or a long string is open. */}}
  {{- $code := regexReplaceAll $ignored $statement "" }}
  {{- $depth := sub (len (regexFindAll "[\\[{]" $code -1)) (len (regexFindAll "[\\]}]" $code -1)) }}
  {{- $quotes := len (regexFindAll "\"\"\"|'''" (regexReplaceAll "(?m)^#.*" $statement "") -1) }}
  {{- if and (le $depth 0) (eq (mod $quotes 2) 0) }}
    {{- $name := regexReplaceAll "\"([\\w-]+)\"|'([\\w-]+)'|\\s*(\\.)\\s*" (regexFind $dotted $statement) "${1}${2}${3}" }}
    {{- if regexMatch "^(#|$)" $statement }}
    {{- else if regexMatch (printf "^\\[\\[\\s*%s\\s*\\]\\]\\s*(#.*)?$" $dotted) $statement }}
      {{- $inArray = true }}
      {{- $arrayNames = append $arrayNames $name }}
      {{- $paths = append $paths $name }}
      {{- $arrays = concat $arrays (list "" $statement) }}
    {{- else if regexMatch (printf "^\\[\\s*%s\\s*\\]\\s*(#.*)?$" $dotted) $statement }}
      {{- /* [bridge.tls] belongs to the last [[bridge]], whatever stands between them. */}}
      {{- $inArray = false }}
      {{- range $arrayNames }}
        {{- $inArray = or $inArray (hasPrefix (printf "%s." .) $name) }}
      {{- end }}
      {{- if $inArray }}
        {{- $arrays = append $arrays $statement }}
      {{- else }}
        {{- $table = printf "%s." $name }}
        {{- $paths = append $paths $name }}
        {{- $_ := set $tables $name (get $tables $name | default dict) }}
      {{- end }}
    {{- else if not (regexMatch (printf "^%s\\s*=\\s*[^\\s#]" $dotted) $statement) }}
      {{- fail (printf "%s: expected `[table]` or `key = value`: %s" $source $statement) }}
    {{- else if $inArray }}
      {{- $arrays = append $arrays $statement }}
    {{- else }}
      {{- $path := print $table $name }}
      {{- $parts := regexFindAll $part $path -1 }}
      {{- if and (eq (len $parts) 1) (eq $source "extraConfig") }}
        {{- fail (printf "%s: write the key %s below a `[table]`" $source $path) }}
      {{- else if has $path $paths }}
        {{- fail (printf "%s sets %s twice" $source $path) }}
      {{- end }}
      {{- $paths = append $paths $path }}
      {{- $parent := initial $parts | join "." }}
      {{- $value := regexReplaceAll (printf "^%s\\s*=\\s*" $dotted) $statement "" }}
      {{- $_ := set $tables $parent (set (get $tables $parent | default dict) (last $parts) $value) }}
    {{- end }}
    {{- $statement = "" }}
  {{- end }}
{{- end }}
{{- if $statement }}
  {{- fail (printf "%s: a bracket or a string is not closed: %s" $source (splitList "\n" $statement | first)) }}
{{- end }}
{{- dict "tables" $tables "arrays" $arrays "paths" $paths | toJson }}
{{- end }}
