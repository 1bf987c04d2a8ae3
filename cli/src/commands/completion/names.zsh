
# Names of workspaces, jobs and so on come from the schedulers.
_trainyard_names() { _trainyard_offer_names || _default; }

_trainyard_offer_names() {
    local -a typed names
    local word=''
    typed=(${(z)LBUFFER})
    if [[ $LBUFFER != *' ' ]]; then
        word=$typed[-1]
        typed[-1]=()
        if [[ $word == --*=* ]]; then typed+=(${word%%=*}); fi
    fi
    names=(${(f)"$(trainyard complete-names ${typed[2,-1]} 2>/dev/null)"})
    (( $#names )) && compadd -a names
}
