//! The access lists that keep files private on Windows.
//!
//! A private file can be used by the user of this process, by the system and by administrators.
//! The last two can take any file anyway, as root can on Unix.

use std::ffi::c_void;
use std::fs::File;
use std::io;
use std::os::windows::io::{AsRawHandle, FromRawHandle, OwnedHandle};
use std::ptr::null_mut;

use windows_sys::Win32::Foundation::{GENERIC_ALL, GENERIC_READ, GENERIC_WRITE, LocalFree};
use windows_sys::Win32::Security::Authorization::{
    ConvertSidToStringSidW, ConvertStringSecurityDescriptorToSecurityDescriptorW, GetSecurityInfo,
    SDDL_REVISION_1, SE_FILE_OBJECT,
};
use windows_sys::Win32::Security::{
    ACCESS_ALLOWED_ACE, ACE_HEADER, DACL_SECURITY_INFORMATION, GetAce, GetTokenInformation,
    INHERIT_ONLY_ACE, PSID, SECURITY_ATTRIBUTES, SECURITY_MAX_SID_SIZE, TOKEN_QUERY, TOKEN_USER,
    TokenUser,
};
use windows_sys::Win32::Storage::FileSystem::{
    FILE_APPEND_DATA, FILE_READ_DATA, FILE_WRITE_DATA, WRITE_DAC, WRITE_OWNER,
};
use windows_sys::Win32::System::Threading::{GetCurrentProcess, OpenProcessToken};

use super::check;

/// The security identifiers (SIDs) of the system, of administrators, and of a file's owner.
const TRUSTED: [&str; 3] = ["S-1-5-18", "S-1-5-32-544", "S-1-3-4"];
const EVERYONE: &str = "S-1-1-0";

/// The types of the entries of an access list that grant rights: always, and under a condition.
const GRANTING: [u8; 2] = [0, 9];

/// The rights with which an account can read or change the contents, or get those rights.
const CONTENT_RIGHTS: u32 = GENERIC_ALL
    | GENERIC_READ
    | GENERIC_WRITE
    | FILE_READ_DATA
    | FILE_WRITE_DATA
    | FILE_APPEND_DATA
    | WRITE_DAC
    | WRITE_OWNER;

/// Memory that a system call has allocated for its caller.
struct Allocated(*mut c_void);

impl Drop for Allocated {
    fn drop(&mut self) {
        // SAFETY: The pointer is null, or comes from a call that asks for `LocalFree`.
        unsafe { LocalFree(self.0) };
    }
}

/// The security descriptor of a private file or directory.
pub(super) struct OwnerOnly(Allocated);

impl OwnerOnly {
    pub(super) fn new() -> io::Result<Self> {
        // `P` inherits nothing from the parent, `FA` grants all rights, and `OICI` passes them on
        // to the files of a directory. The user is named, because the owner of what an elevated
        // process creates is the group of administrators.
        let user = current_user()?;
        let text = format!("D:P(A;OICI;FA;;;{user})(A;OICI;FA;;;SY)(A;OICI;FA;;;BA)\0");
        let text: Vec<u16> = text.encode_utf16().collect();
        let mut descriptor = Allocated(null_mut());

        // SAFETY: The text ends with a zero, and the last pointer may be null.
        check(unsafe {
            ConvertStringSecurityDescriptorToSecurityDescriptorW(
                text.as_ptr(),
                SDDL_REVISION_1,
                &mut descriptor.0,
                null_mut(),
            )
        })?;
        Ok(Self(descriptor))
    }

    /// Returns the argument for a call that creates a file. It is valid while `self` exists.
    pub(super) fn attributes(&self) -> SECURITY_ATTRIBUTES {
        SECURITY_ATTRIBUTES {
            nLength: size_of::<SECURITY_ATTRIBUTES>() as u32,
            lpSecurityDescriptor: self.0.0,
            bInheritHandle: 0,
        }
    }
}

/// Returns the SID of an account that can read or change `file` although it is not this user, the
/// file's owner, the system or the administrators.
pub fn other_account_with_access(file: &File) -> io::Result<Option<String>> {
    let mut descriptor = Allocated(null_mut());
    let mut list = null_mut();
    // SAFETY: The handle is open, and the parts that are not requested may be null.
    let code = unsafe {
        GetSecurityInfo(
            file.as_raw_handle(),
            SE_FILE_OBJECT,
            DACL_SECURITY_INFORMATION,
            null_mut(),
            null_mut(),
            &mut list,
            null_mut(),
            &mut descriptor.0,
        )
    };
    if code != 0 {
        return Err(io::Error::from_raw_os_error(code.cast_signed()));
    }
    // A file without a list, such as one on FAT, is open to all.
    if list.is_null() {
        return Ok(Some(EVERYONE.into()));
    }

    let user = current_user()?;
    // SAFETY: The list and its entries lie in `descriptor`. Each entry starts with a header, and
    // both granting types go on like `ACCESS_ALLOWED_ACE`, which ends with the start of a SID.
    unsafe {
        for number in 0..(*list).AceCount {
            let mut entry = null_mut();
            check(GetAce(list, number.into(), &mut entry))?;
            let header = *entry.cast::<ACE_HEADER>();
            let entry = entry.cast::<ACCESS_ALLOWED_ACE>();

            if GRANTING.contains(&header.AceType)
                && u32::from(header.AceFlags) & INHERIT_ONLY_ACE == 0
                && (*entry).Mask & CONTENT_RIGHTS != 0
            {
                let account = text_of((&raw mut (*entry).SidStart).cast())?;
                if account != user && !TRUSTED.contains(&account.as_str()) {
                    return Ok(Some(account));
                }
            }
        }
    }
    Ok(None)
}

/// Returns the SID of the user of this process.
fn current_user() -> io::Result<String> {
    /// The answer of the system points to the SID that follows it.
    #[repr(C)]
    struct Answer(TOKEN_USER, [u8; SECURITY_MAX_SID_SIZE as usize]);

    let mut answer = Answer(TOKEN_USER::default(), [0; _]);
    let mut token = null_mut();
    let mut len = size_of::<Answer>() as u32;

    // SAFETY: The token is open and has no other owner. `answer` has `len` bytes, and does not move
    // while its SID is read.
    unsafe {
        check(OpenProcessToken(GetCurrentProcess(), TOKEN_QUERY, &mut token))?;
        let token = OwnedHandle::from_raw_handle(token);
        let into = (&raw mut answer).cast();
        check(GetTokenInformation(token.as_raw_handle(), TokenUser, into, len, &mut len))?;
        text_of(answer.0.User.Sid)
    }
}

/// Returns a SID in the form `S-1-5-18`.
///
/// # Safety
///
/// `sid` must point to a valid SID.
unsafe fn text_of(sid: PSID) -> io::Result<String> {
    let mut text = null_mut();
    // SAFETY: After a success, `text` points to a new string that ends with a zero.
    unsafe {
        check(ConvertSidToStringSidW(sid, &mut text))?;
        let _allocated = Allocated(text.cast());
        let len = (0..).take_while(|index| *text.add(*index) != 0).count();
        Ok(String::from_utf16_lossy(std::slice::from_raw_parts(text, len)))
    }
}
