/* build.rs appends this file to Lua's preprocessed lstring.c, which defines lua_State. */

/* The number of results that the caller of the running function uses, or -1 if it uses all. */
int pontoon_wanted_results(lua_State *state) {
    return state->ci->nresults;
}
