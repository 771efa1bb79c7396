# Source this file with an absolute directory as its argument. It lets cargo link the target
# x86_64-pc-windows-msvc with MinGW's libraries, so that nothing from Microsoft is needed, and run the
# result under Wine 8 or later. Such programs are for tests only.

wine_dir=$1
mingw=/usr/x86_64-w64-mingw32/lib
mkdir -p "$wine_dir"
for library in kernel32 ntdll userenv ws2_32 dbghelp advapi32 bcrypt synchronization; do
    ln -sf "$mingw/lib$library.a" "$wine_dir/$library.lib"
done
printf '!<arch>\n' >"$wine_dir/legacy_stdio_definitions.lib"

# MinGW lacks four symbols of Microsoft's runtime.
printf 'LIBRARY vcruntime140.dll\nEXPORTS\n__CxxFrameHandler3\n' >"$wine_dir/extra.def"
x86_64-w64-mingw32-dlltool -d "$wine_dir/extra.def" -l "$wine_dir/extra.a"
x86_64-w64-mingw32-as -o "$wine_dir/extra.o" <<'END'
.text
.globl __chkstk
__chkstk: jmp ___chkstk_ms
.data
.globl _fltused, "??_7type_info@@6B@"
_fltused: .long 0
"??_7type_info@@6B@": .quad 0
END

cat >"$wine_dir/link-msvc" <<END
#!/bin/sh
case " \$* " in
*" /DLL "*) start="$mingw/dllcrt2.o /entry:DllMainCRTStartup" ;;
*) start=$mingw/crt2.o ;;
esac
exec $(rustc --print target-libdir)/../bin/rust-lld -flavor link -lldmingw "\$@" \\
    /nodefaultlib /libpath:$wine_dir \$start $mingw/libmingw32.a $mingw/libmingwex.a $mingw/libntdll.a \\
    $mingw/libmsvcrt.a $mingw/libkernel32.a $(x86_64-w64-mingw32-gcc -print-libgcc-file-name) \\
    $wine_dir/extra.o $wine_dir/extra.a /alternatename:__image_base__=__ImageBase
END
chmod +x "$wine_dir/link-msvc"
export CARGO_TARGET_X86_64_PC_WINDOWS_MSVC_LINKER=$wine_dir/link-msvc
export CARGO_TARGET_X86_64_PC_WINDOWS_MSVC_RUNNER='timeout -k 10 1800 wine'

# MinGW also compiles the C code of zstd. The crate `cc` passes Microsoft's arguments to the archiver.
cat >"$wine_dir/lib-msvc" <<END
#!/bin/sh
exec $(rustc --print target-libdir)/../bin/rust-lld -flavor link /lib "\$@"
END
chmod +x "$wine_dir/lib-msvc"
export CC_x86_64_pc_windows_msvc=x86_64-w64-mingw32-gcc AR_x86_64_pc_windows_msvc=$wine_dir/lib-msvc

# Rust's standard library imports `ProcessPrng`, which Wine 8 lacks.
export WINEPREFIX=$wine_dir/prefix WINEDEBUG=-all WINEDLLOVERRIDES='mscoree=;mshtml='
[ -d "$WINEPREFIX" ] || wine wineboot
x86_64-w64-mingw32-gcc -shared -x c -o "$WINEPREFIX/drive_c/windows/system32/bcryptprimitives.dll" - <<'END'
#include <windows.h>
BOOLEAN NTAPI SystemFunction036(PVOID, ULONG);
__declspec(dllexport) BOOL WINAPI ProcessPrng(PBYTE into, SIZE_T len) { return SystemFunction036(into, len); }
END
