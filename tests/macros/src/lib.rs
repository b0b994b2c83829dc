//! The `#[test]` attribute of the tests that `dfs_tests::runner` runs.
//!
//! A test executable imports it with `#[macro_use] extern crate dfs_test_macros`, which hides the
//! built-in attribute in all modules. An import per module would be dangerous: without the standard
//! harness the compiler silently drops a function with the built-in attribute, so a forgotten
//! import would remove tests.

use proc_macro::TokenStream;
use quote::quote;
use syn::{Error, Ident, ItemFn, parse_macro_input};

/// Registers a function of the type `fn() -> anyhow::Result<()>` as a test.
///
/// | attribute | meaning |
/// |---|---|
/// | `#[test]` | An ordinary test |
/// | `#[test(smoke)]` | One of the few tests that `scripts/test.sh` runs without arguments |
/// | `#[test(exclusive)]` | Runs while no other test does, because it occupies or measures the machine |
/// | `#[ignore = "reason"]`, after `#[test]` | Runs only with `--ignored` or `--include-ignored` |
#[proc_macro_attribute]
pub fn test(argument: TokenStream, item: TokenStream) -> TokenStream {
    let argument = parse_macro_input!(argument as Option<Ident>);
    let function = parse_macro_input!(item as ItemFn);
    register(argument, function).unwrap_or_else(|error| error.into_compile_error().into())
}

fn register(argument: Option<Ident>, mut function: ItemFn) -> syn::Result<TokenStream> {
    let kind = match argument {
        None => quote!(Ordinary),
        Some(word) if word == "smoke" => quote!(Smoke),
        Some(word) if word == "exclusive" => quote!(Exclusive),
        Some(word) => return Err(Error::new(word.span(), "expected `smoke` or `exclusive`")),
    };
    let attributes = &mut function.attrs;
    let ignore = attributes
        .iter()
        .position(|attribute| attribute.path().is_ident("ignore"));
    let ignore_reason = match ignore {
        Some(index) => {
            let attribute = attributes.remove(index);
            let reason = &attribute.meta.require_name_value()?.value;
            quote!(Some(#reason))
        }
        None => quote!(None),
    };
    let name = &function.sig.ident;
    let registration = quote! {
        #function

        ::dfs_tests::runner::submit! {
            ::dfs_tests::runner::TestDefinition::new(
                concat!(module_path!(), "::", stringify!(#name)),
                ::dfs_tests::runner::TestKind::#kind,
                #ignore_reason,
                #name,
            )
        }
    };
    Ok(registration.into())
}
