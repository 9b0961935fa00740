# The guest of `landfall site selftest`: a boot sector that keeps a log on its own disk, and obeys the power button.
# guest.rs has the assembled bytes and describes the log. To assemble it:
#
#     as --32 guest.s -o guest.o && ld -m elf_i386 -Ttext 0x7c00 --oformat binary guest.o -o guest.bin

        .intel_syntax noprefix
        .code16
        .globl _start

        .set HEADER, 0x8000             # In memory: the newest record, which is also the content of sector 1.
        .set COUNT, HEADER
        .set START, HEADER + 4
        .set HYPERVISOR, HEADER + 8
        .set IS_LAST, HEADER + 20
        .set FIRST_SECTOR, 7            # Record N is in sector FIRST_SECTOR + N. The first record is 1.

_start: cli
        xor ax, ax
        mov ds, ax
        mov ss, ax
        mov sp, 0x7c00
        sti
        mov [drive], dl

        # Find the power management ports. q35 has them in the ICH9 at 00:1f.0, and pc in the PIIX4 at 00:01.3.
        mov eax, 0x8000f800
        call pci_read
        cmp eax, 0x29188086
        mov eax, 0x8000f840
        je 1f
        mov ah, 0x0b
1:      call pci_read
        and al, 0xc0
        mov [ports], ax

        # Enable the power button. A press then sets a status bit, which stays set until it is read below.
        mov dx, ax
        add dx, 2
        mov ax, 0x0100
        out dx, ax

        # Continue the log with a new start.
        mov ah, 0x42
        mov ebx, 1
        call transfer
        inc dword ptr [START]
        mov byte ptr [IS_LAST], 0
        mov eax, 0x40000000
        cpuid
        mov [HYPERVISOR], ebx
        mov [HYPERVISOR + 4], ecx
        mov [HYPERVISOR + 8], edx

next:   call append
        mov cx, 9                       # Half a second of the BIOS's timer.
1:      hlt
        loop 1b
        mov dx, [ports]
        in ax, dx
        test ah, 1
        jz next

        inc byte ptr [IS_LAST]
        call append
        mov dx, [ports]
        add dx, 4
        mov ax, 0x2000                  # Enter the sleep state "off".
        out dx, ax
halt:   hlt
        jmp halt

# Writes the next record, and then the header, so that the header never counts a record that is not on the disk.
append: inc dword ptr [COUNT]
        mov ebx, [COUNT]
        add ebx, FIRST_SECTOR
        mov ah, 0x43
        call transfer
        mov ebx, 1
        mov ah, 0x43

# Reads (AH = 0x42) or writes (AH = 0x43) sector EBX. After an error the guest halts, and its counter stops.
transfer:
        mov [sector], ebx
        mov al, 0
        mov si, offset packet
        mov dl, [drive]
        int 0x13
        jc halt
        ret

# Reads the PCI configuration register EAX into EAX.
pci_read:
        mov dx, 0xcf8
        out dx, eax
        mov dl, 0xfc
        in eax, dx
        ret

# The disk address packet of the BIOS: one sector at HEADER.
packet: .word 16, 1, HEADER, 0
sector: .quad 0
ports:  .word 0
drive:  .byte 0
